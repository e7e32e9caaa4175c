// Builds signed DynamoDB requests.

import { createHash, createHmac, randomUUID } from "node:crypto";

import { sender } from "./http.mjs";

const ATTRIBUTES = Object.fromEntries([..."abcdefghi"].map((name) => [name, { S: name.repeat(85) }]));
export const item = (key) => ({ ...ATTRIBUTES, pk: { S: key } });
const STREAM_OPERATIONS = ["DescribeStream", "GetShardIterator", "GetRecords"];
export const DUMMY_CREDENTIALS = { aws_access_key_id: "any", aws_secret_access_key: "any" };

/** Signs a request with SigV4, and returns a function that sends it. The signature is valid for 15 minutes. */
export function signedSender(url, key, operation, request) {
  const body = JSON.stringify({ TableName: "items", ...request });
  const time = new Date().toISOString().replace(/[-:]|\.\d+/g, "");
  const fields = {
    "content-type": "application/x-amz-json-1.0",
    host: url.slice("http://".length),
    "x-amz-date": time,
    "x-amz-target": `DynamoDB${STREAM_OPERATIONS.includes(operation) ? "Streams" : ""}_20120810.${operation}`,
  };
  const hash = (text) => createHash("sha256").update(text).digest("hex");
  const [names, scope] = [Object.keys(fields).join(";"), `${time.slice(0, 8)}/us-east-1/dynamodb/aws4_request`];
  const lines = Object.entries(fields).map(([name, value]) => `${name}:${value}\n`);
  const canonical = `POST\n/\n\n${lines.join("")}\n${names}\n${hash(body)}`;
  const steps = [...scope.split("/"), `AWS4-HMAC-SHA256\n${time}\n${scope}\n${hash(canonical)}`];
  const mac = (secret, text) => createHmac("sha256", secret).update(text).digest();
  const signature = steps.reduce(mac, `AWS4${key.aws_secret_access_key}`).toString("hex");
  const credential = `Credential=${key.aws_access_key_id}/${scope}`;
  const { host, ...headers } = fields;
  headers.authorization = `AWS4-HMAC-SHA256 ${credential}, SignedHeaders=${names}, Signature=${signature}`;
  headers["amz-sdk-request"] = "attempt=1; max=3";
  // Writes get a fresh request id each time they are sent.
  if (operation !== "PutItem") headers["amz-sdk-invocation-id"] = randomUUID();
  return sender("POST", url, body, headers);
}

/** The `CreateTable` request for a table with the partition key `pk`. */
export const TABLE = {
  KeySchema: [{ AttributeName: "pk", KeyType: "HASH" }],
  AttributeDefinitions: [{ AttributeName: "pk", AttributeType: "S" }],
  BillingMode: "PAY_PER_REQUEST",
};

export const requestId = (header) => () => `${header}: ${randomUUID()}\r\n`;
