import {createServer} from "node:http";
import {text} from "node:stream/consumers";

const server = createServer(async (request, response) => {
  response.end(`${await text(request)} from ${request.headers.host}${request.url}`);
});
server.listen(0, "127.0.0.1", () => console.log(server.address().port));
