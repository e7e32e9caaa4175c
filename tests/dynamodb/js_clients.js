// Tests the JavaScript SDK, dynamoose and dynamodb-admin against AWS_ENDPOINT_URL_DYNAMODB.
import assert from "node:assert/strict";
import { once } from "node:events";
import { DynamoDB, paginateScan } from "@aws-sdk/client-dynamodb";
import { createServer } from "dynamodb-admin";
import dynamoose from "dynamoose";

assert.match(process.env.AWS_ENDPOINT_URL_DYNAMODB, /^http:\/\/127\.0\.0\.1:/);
const client = new DynamoDB({});
dynamoose.aws.ddb.set(client);

const Cat = dynamoose.model("cats", { id: Number, name: String, lives: Number });
await Cat.batchPut([1, 2, 3].map((id) => ({ id, name: `cat ${id}`, lives: 9 })));
await assert.rejects(Cat.create({ id: 1 }), { name: "ConditionalCheckFailedException" });
await Cat.update({ id: 2 }, { $ADD: { lives: -1 } });
await dynamoose.transaction([Cat.transaction.delete(3), Cat.transaction.create({ id: 4, lives: 1 })]);
const hurt = await Cat.scan("lives").between(2, 8).all().exec();
assert.deepEqual(hurt.toJSON(), [{ id: 2, name: "cat 2", lives: 8 }]);

const ids = [];
for await (const page of paginateScan({ client, pageSize: 1 }, { TableName: "cats" })) {
  ids.push(...page.Items.map((item) => item.id.N));
}
assert.deepEqual(ids.sort(), ["1", "2", "4"]);
const check = { TableName: "cats", Key: { id: { N: "3" } }, ConditionExpression: "attribute_exists(id)" };
await assert.rejects(client.transactWriteItems({ TransactItems: [{ ConditionCheck: check }] }), (error) => {
  assert.equal(error.CancellationReasons[0].Code, "ConditionalCheckFailed");
  return error.$metadata.requestId.length === 52;
});

const admin = createServer({ dynamoDbClient: client }).listen(0, "127.0.0.1");
await once(admin, "listening");
const page = async (path) => (await fetch(`http://127.0.0.1:${admin.address().port}${path}`)).text();
assert.match(await page("/"), /cats/);
assert.match(await page("/tables/cats/items"), /cat 2/);
admin.close();
admin.closeAllConnections();
client.destroy();
