"""A Flask app that stores files of up to 16 MiB in a cluster. All threads share one client.

DWS_BALANCER=tcp://127.0.0.1:5600 flask --app examples/files_flask.py run --port 8000
curl -T README.md http://127.0.0.1:8000/files/ && curl http://127.0.0.1:8000/files/README.md
"""

import atexit
import os

from flask import Flask, Response, request

import dws

STATUS = {dws.BadName: 400, dws.NotFound: 404, dws.OverBound: 413}

app = Flask(__name__)
app.config["MAX_CONTENT_LENGTH"] = 16 * 1024 * 1024

client = dws.connect(os.environ.get("DWS_BALANCER", "tcp://127.0.0.1:5600"), key=os.environ.get("DWS_KEY"))
atexit.register(client.close)


@app.get("/files/<path:name>")
def read(name: str) -> Response:
    return Response(client.get(f"/files/{name}"), mimetype="application/octet-stream")


@app.put("/files/<path:name>")
def write(name: str) -> Response:
    if request.content_length is None:
        # A body of unknown length would be silently truncated at the size limit.
        return Response(status=411)
    body = request.get_data()
    if len(body) != request.content_length:
        # If the sender disconnects, gunicorn returns the part that has arrived, without an error.
        return Response(status=400)
    client.put({f"/files/{name}": body})
    return Response(status=204)


@app.delete("/files/<path:name>")
def remove(name: str) -> Response:
    client.remove([f"/files/{name}"])
    return Response(status=204)


@app.errorhandler(dws.DwsError)
def failed(error: dws.DwsError) -> tuple[dict[str, str], int]:
    return {"error": str(error)}, STATUS.get(type(error), 503)
