// Sends a request to a service built with patterns/request_reply.py:  node ask.mjs tcp://127.0.0.1:5555 hello
// It needs `npm install zeromq`. The frames are described in docs/reference/frames.md.
import { randomBytes } from "node:crypto"
import { Dealer } from "zeromq"

const HEADER_BYTES = 28, WAIT_MS = 1000, TRIES = 3
const dealer = new Dealer({ linger: 0 })
let id = randomBytes(8).readBigUInt64BE() // random, so late replies to an earlier process never match

async function ask(body) {
  const header = Buffer.alloc(HEADER_BYTES) // the last 16 bytes stay zero, which matches any realm
  header.set([0xd7, 1, 1, 0])
  header.writeBigUInt64BE((id = BigInt.asUintN(64, id + 1n)), 4)
  await dealer.send(Buffer.concat([header, Buffer.from(body)]))
  header[2] = 2 // now the header is the prefix that the reply must have
  for (const giveUp = Date.now() + WAIT_MS; ; ) {
    dealer.receiveTimeout = Math.max(0, giveUp - Date.now())
    const [reply] = await dealer.receive() // throws EAGAIN on timeout
    if (reply.subarray(0, 12).equals(header.subarray(0, 12))) return reply.subarray(HEADER_BYTES)
  }
}

dealer.connect(process.argv[2])
let reply
for (let tries = 0; !reply && tries < TRIES; tries++)
  reply = await ask(process.argv[3]).catch((error) => { if (error.code !== "EAGAIN") throw error })
console.log(reply ? reply.toString() : "no reply")
process.exitCode = reply ? 0 : 1
