// BUCKET NAME...: from files/ into a new bucket, copied there, and into back/. Then the bucket is removed.
const dns = require("node:dns");
const fs = require("node:fs");
const path = require("node:path");
const { S3 } = require("@aws-sdk/client-s3");
const { Upload } = require("@aws-sdk/lib-storage");

// The system's resolver may not know *.localhost.
const lookup = dns.lookup;
dns.lookup = (host, ...rest) => lookup(host.endsWith(".localhost") ? "127.0.0.1" : host, ...rest);

async function main(Bucket, ...names) {
  const s3 = new S3({ endpoint: process.env.AWS_ENDPOINT_URL, region: "dws" });
  const keys = async (Prefix) => (await s3.listObjectsV2({ Bucket, Prefix })).Contents.map(({ Key }) => ({ Key }));

  await s3.createBucket({ Bucket });
  for (const name of names) {
    const Key = `files/${name}`;
    const params = { Bucket, Key, Body: fs.createReadStream(Key) };
    // putObject sends a stream in chunks, with a checksum behind them.
    await (fs.statSync(Key).size > 5 << 20 ? new Upload({ client: s3, params }).done() : s3.putObject(params));
    await s3.copyObject({ Bucket, Key: `back/${name}`, CopySource: encodeURIComponent(`${Bucket}/${Key}`) });
  }
  for (const { Key } of await keys("back/")) {
    fs.mkdirSync(path.dirname(Key), { recursive: true });
    await fs.promises.writeFile(Key, (await s3.getObject({ Bucket, Key })).Body);
  }

  await s3.deleteObjects({ Bucket, Delete: { Objects: await keys("") } });
  await s3.deleteBucket({ Bucket });
}

main(...process.argv.slice(2));
