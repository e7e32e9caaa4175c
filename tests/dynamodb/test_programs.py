"""Programs that were written for Amazon DynamoDB do their usual work, unchanged."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from pynamodb.attributes import NumberAttribute, UnicodeAttribute, VersionAttribute
from pynamodb.exceptions import PutError
from pynamodb.indexes import AllProjection, GlobalSecondaryIndex
from pynamodb.models import Model

from world import alone, client, defined, index, item, keys, make, pages, refused, until


def test_one_node_forgets_unless_it_has_a_folder(tmp_path):
    for arguments, kept in [((), []), (("--data-dir", tmp_path), ["kept"])]:
        with alone(*arguments) as endpoint:
            make(client(endpoint), name="kept")
            client(endpoint).put_item(TableName="kept", Item=item(pk="a"))
        with alone(*arguments) as endpoint:
            db = client(endpoint)
            assert db.list_tables()["TableNames"] == kept
            assert all(pages(db.scan, TableName=name) == [item(pk="a")] for name in kept)


def test_the_command_line_and_javascript_while_a_node_is_dead(cluster):
    environment = os.environ | {"AWS_ENDPOINT_URL_DYNAMODB": cluster.endpoints[1]}

    def aws(line):
        command = ["aws", "dynamodb", *line.split()]
        return json.loads(subprocess.check_output(command, env=environment) or "{}")

    aws(
        "create-table --table-name cli --billing-mode PAY_PER_REQUEST --key-schema "
        "AttributeName=pk,KeyType=HASH --attribute-definitions AttributeName=pk,AttributeType=S"
    )
    aws('put-item --table-name cli --item {"pk":{"S":"a"}}')
    cluster.kill("a")
    aws("wait table-exists --table-name cli")
    assert aws("scan --table-name cli --page-size 1")["Items"] == [item(pk="a")]
    subprocess.run(["node", Path(__file__).with_name("programs.js")], env=environment, check=True)


def test_pynamodb(cluster):
    class ByViews(GlobalSecondaryIndex):
        class Meta:
            projection = AllProjection()

        views = NumberAttribute(hash_key=True)

    class Thread(Model):
        class Meta:
            table_name, host, billing_mode = "threads", cluster.endpoints[0], "PAY_PER_REQUEST"

        forum, subject = UnicodeAttribute(hash_key=True), UnicodeAttribute(range_key=True)
        views, version, by_views = NumberAttribute(default=0), VersionAttribute(), ByViews()

    Thread.create_table(wait=True)
    for number in range(30):
        Thread("f", f"{number:02}").save()
    one, stale = Thread.get("f", "07"), Thread.get("f", "07")
    one.update([Thread.views.add(2)])
    with pytest.raises(PutError, match="ConditionalCheckFailed"):
        stale.save()
    assert len(list(Thread.query("f", Thread.subject.startswith("1"), page_size=4))) == 10
    until(lambda: [it.subject for it in Thread.by_views.query(2)] == ["07"])
    assert Thread.count("f") == 30
    Thread.delete_table()
    assert not Thread.exists()


def test_the_calls_of_terraform(clients):
    """What its `aws_dynamodb_table` asks, in that order, each time at another node."""
    one, two, three = clients
    table, tags = {"TableName": "planned"}, [{"Key": "team", "Value": "shop"}]
    said = {"DeletionProtectionEnabled": True, "TableClass": "STANDARD_INFREQUENT_ACCESS"}
    said |= {"Tags": tags, "SSESpecification": {"Enabled": True}}
    indexes = [index("by_g", "g", shows="KEYS_ONLY")]
    make(one, types={"pk": "S", "g": "N"}, name="planned", GlobalSecondaryIndexes=indexes, **said)
    ending = {"AttributeName": "ends", "Enabled": True}
    two.update_time_to_live(**table, TimeToLiveSpecification=ending)
    read = three.describe_table(**table)["Table"]
    (of_index,) = read["GlobalSecondaryIndexes"]
    states = [read["TableStatus"], of_index["IndexStatus"]]
    assert states + [it["WarmThroughput"]["Status"] for it in (read, of_index)] == ["ACTIVE"] * 4
    assert (read["KeySchema"], read["AttributeDefinitions"]) == (keys("pk"), defined(pk="S", g="N"))
    assert read["TableClassSummary"]["TableClass"] == said["TableClass"]
    assert read["SSEDescription"]["Status"] == "ENABLED"
    assert "ContinuousBackupsDescription" in one.describe_continuous_backups(**table)
    assert two.describe_time_to_live(**table)["TimeToLiveDescription"]["AttributeName"] == "ends"
    assert three.list_tags_of_resource(ResourceArn=read["TableArn"])["Tags"] == tags

    units = {"ProvisionedThroughput": {"ReadCapacityUnits": 5, "WriteCapacityUnits": 6}}
    changes = [{"Update": {"IndexName": "by_g", **units}}]
    one.update_table(
        **table, BillingMode="PROVISIONED", GlobalSecondaryIndexUpdates=changes, **units
    )
    two.untag_resource(ResourceArn=read["TableArn"], TagKeys=["team"])
    (of_index,) = three.describe_table(**table)["Table"]["GlobalSecondaryIndexes"]
    assert of_index["ProvisionedThroughput"]["WriteCapacityUnits"] == 6
    with refused("ValidationException", "protected against deletion"):
        one.delete_table(**table)
    two.update_table(**table, DeletionProtectionEnabled=False)
    three.delete_table(**table)
    with refused("ResourceNotFoundException"):
        one.describe_table(**table)


@pytest.mark.skipif("TOFU_PREFIX" not in os.environ, reason="the provider has 1.3 GB")
def test_the_provider_of_terraform(cluster, db, tmp_path):
    """Makes a prefix: `micromamba create -p DIR -c conda-forge opentofu terraform-provider-aws`."""
    prefix = Path(os.environ["TOFU_PREFIX"])
    # The package names its folder after the provider's source, which nothing is fetched from.
    source = next((prefix / "plugins").glob("*/hashicorp/aws")).relative_to(prefix / "plugins")
    needs = f'terraform {{\nrequired_providers {{\naws = {{source = "{source}"}}\n}}\n}}\n'
    (tmp_path / "main.tf").write_text(needs + Path(__file__).with_name("main.tf").read_text())

    def tofu(*words, changed=False):
        variables = {"TF_VAR_endpoint": cluster.endpoints[0], "TF_VAR_changed": json.dumps(changed)}
        command = [prefix / "bin/tofu", *words, "-no-color"]
        subprocess.run(command, cwd=tmp_path, env=os.environ | variables, check=True)

    tofu("init", f"-plugin-dir={prefix / 'plugins'}")
    for changed, name in [(False, "by_shop"), (True, "by_state")]:
        tofu("apply", "-auto-approve", changed=changed)
        # It ends with 2 if the table is not as it was asked for.
        tofu("plan", "-detailed-exitcode", changed=changed)
        (made,) = db.describe_table(TableName="provided")["Table"]["GlobalSecondaryIndexes"]
        assert made["IndexName"] == name
    assert len(pages(db.scan, TableName="provided", IndexName="by_state")) == 1
    tofu("destroy", "-auto-approve", changed=True)
    assert "provided" not in db.list_tables()["TableNames"]
