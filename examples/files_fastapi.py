"""A FastAPI app that stores files of any size in a cluster. All requests share one client.

DWS_BALANCER=tcp://127.0.0.1:5600 uvicorn --app-dir examples files_fastapi:app
curl -T README.md http://127.0.0.1:8000/files/ && curl http://127.0.0.1:8000/files/README.md
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Depends, FastAPI, Header, Request
from fastapi.responses import JSONResponse, StreamingResponse
from starlette.requests import ClientDisconnect

import dws

STATUS = {dws.BadName: 400, dws.NotFound: 404, dws.OverBound: 413}
SMALL_BYTES = 64 * 1024


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[dict[str, dws.AsyncClient]]:
    balancer = os.environ.get("DWS_BALANCER", "tcp://127.0.0.1:5600")
    async with dws.connect_async(balancer, key=os.environ.get("DWS_KEY")) as client:
        yield {"client": client}


app = FastAPI(lifespan=lifespan)


async def opened(name: str, request: Request) -> AsyncIterator[AsyncIterator[bytes]]:
    """Open the file before the response starts, so a missing file is a 404. Close it even on disconnect."""
    async with await request.state.client.open(f"/files/{name}") as page:
        yield page


@app.get("/files/{name:path}")
async def read(page: Annotated[AsyncIterator[bytes], Depends(opened)]) -> StreamingResponse:
    return StreamingResponse(page, media_type="application/octet-stream")


@app.put("/files/{name:path}", status_code=204)
async def write(name: str, request: Request, content_length: Annotated[int, Header()] = -1) -> None:
    # Small bodies are batched with those of other requests. A stream is uploaded as its own batch.
    source = await request.body() if 0 <= content_length <= SMALL_BYTES else request.stream()
    await request.state.client.put({f"/files/{name}": source})


@app.delete("/files/{name:path}", status_code=204)
async def remove(name: str, request: Request) -> None:
    await request.state.client.remove([f"/files/{name}"])


@app.exception_handler(dws.DwsError)
async def failed(_: Request, error: dws.DwsError) -> JSONResponse:
    return JSONResponse({"error": str(error)}, STATUS.get(type(error), 503))


@app.exception_handler(ClientDisconnect)
async def disconnected(_: Request, error: ClientDisconnect) -> JSONResponse:
    """Handle an upload whose sender left. Reading the body raised this error, so nothing was stored."""
    return JSONResponse({"error": "the upload is incomplete"}, 400)
