"""Tests that unmodified DynamoDB tools and libraries work against kinfold."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from pynamodb.attributes import NumberAttribute, UnicodeAttribute, VersionAttribute
from pynamodb.exceptions import PutError
from pynamodb.indexes import AllProjection, GlobalSecondaryIndex
from pynamodb.models import Model

from helpers import (
    attribute_definitions,
    client,
    create_table,
    expect_error,
    index,
    item,
    key_schema,
    read_all_pages,
    standalone_node,
    wait_until,
)


def test_standalone_node_persists_only_with_data_dir(tmp_path):
    for arguments, expected_tables in [((), []), (("--data-dir", tmp_path), ["kept"])]:
        with standalone_node(*arguments) as endpoint:
            create_table(client(endpoint), name="kept")
            client(endpoint).put_item(TableName="kept", Item=item(pk="a"))
        with standalone_node(*arguments) as endpoint:
            db = client(endpoint)
            assert db.list_tables()["TableNames"] == expected_tables
            assert all(
                read_all_pages(db.scan, TableName=name) == [item(pk="a")]
                for name in expected_tables
            )


def test_aws_cli_and_javascript_work_with_node_down(cluster):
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
    subprocess.run(["node", Path(__file__).with_name("js_clients.js")], env=environment, check=True)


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
    wait_until(lambda: [entry.subject for entry in Thread.by_views.query(2)] == ["07"])
    assert Thread.count("f") == 30
    Thread.delete_table()
    assert not Thread.exists()


def test_terraform_call_sequence(clients):
    """Replays the requests of Terraform's `aws_dynamodb_table`, rotating between nodes."""
    one, two, three = clients
    table, tags = {"TableName": "planned"}, [{"Key": "team", "Value": "shop"}]
    params = {"DeletionProtectionEnabled": True, "TableClass": "STANDARD_INFREQUENT_ACCESS"}
    params |= {"Tags": tags, "SSESpecification": {"Enabled": False}}
    indexes = [index("by_g", "g", projection="KEYS_ONLY")]
    create_table(
        one, types={"pk": "S", "g": "N"}, name="planned", GlobalSecondaryIndexes=indexes, **params
    )
    ttl_spec = {"AttributeName": "ends", "Enabled": True}
    two.update_time_to_live(**table, TimeToLiveSpecification=ttl_spec)
    description = three.describe_table(**table)["Table"]
    (index_info,) = description["GlobalSecondaryIndexes"]
    states = [description["TableStatus"], index_info["IndexStatus"]]
    assert (
        states + [entry["WarmThroughput"]["Status"] for entry in (description, index_info)]
        == ["ACTIVE"] * 4
    )
    assert (description["KeySchema"], description["AttributeDefinitions"]) == (
        key_schema("pk"),
        attribute_definitions(pk="S", g="N"),
    )
    assert description["TableClassSummary"]["TableClass"] == params["TableClass"]
    assert "SSEDescription" not in description
    assert "ContinuousBackupsDescription" in one.describe_continuous_backups(**table)
    assert two.describe_time_to_live(**table)["TimeToLiveDescription"]["AttributeName"] == "ends"
    assert three.list_tags_of_resource(ResourceArn=description["TableArn"])["Tags"] == tags

    units = {"ProvisionedThroughput": {"ReadCapacityUnits": 5, "WriteCapacityUnits": 6}}
    changes = [{"Update": {"IndexName": "by_g", **units}}]
    one.update_table(
        **table, BillingMode="PROVISIONED", GlobalSecondaryIndexUpdates=changes, **units
    )
    two.untag_resource(ResourceArn=description["TableArn"], TagKeys=["team"])
    (index_info,) = three.describe_table(**table)["Table"]["GlobalSecondaryIndexes"]
    assert index_info["ProvisionedThroughput"]["WriteCapacityUnits"] == 6
    with expect_error("ValidationException", "protected against deletion"):
        one.delete_table(**table)
    two.update_table(**table, DeletionProtectionEnabled=False)
    three.delete_table(**table)
    with expect_error("ResourceNotFoundException"):
        one.describe_table(**table)


@pytest.mark.skipif("TOFU_PREFIX" not in os.environ, reason="the provider has 1.3 GB")
def test_terraform_provider(cluster, db, tmp_path):
    """Requires TOFU_PREFIX to point to an environment created with:
    `micromamba create -p DIR -c conda-forge opentofu terraform-provider-aws`"""
    prefix = Path(os.environ["TOFU_PREFIX"])
    # The plugin directory is named after the provider's source address. Nothing is downloaded.
    source = next((prefix / "plugins").glob("*/hashicorp/aws")).relative_to(prefix / "plugins")
    requirements = f'terraform {{\nrequired_providers {{\naws = {{source = "{source}"}}\n}}\n}}\n'
    (tmp_path / "main.tf").write_text(
        requirements + Path(__file__).with_name("main.tf").read_text()
    )

    def tofu(*arguments, changed=False):
        variables = {"TF_VAR_endpoint": cluster.endpoints[0], "TF_VAR_changed": json.dumps(changed)}
        command = [prefix / "bin/tofu", *arguments, "-no-color"]
        subprocess.run(command, cwd=tmp_path, env=os.environ | variables, check=True)

    tofu("init", f"-plugin-dir={prefix / 'plugins'}")
    for changed, name in [(False, "by_shop"), (True, "by_state")]:
        tofu("apply", "-auto-approve", changed=changed)
        # `plan` exits with status 2 if the table differs from the configuration.
        tofu("plan", "-detailed-exitcode", changed=changed)
        (created,) = db.describe_table(TableName="provided")["Table"]["GlobalSecondaryIndexes"]
        assert created["IndexName"] == name
    assert len(read_all_pages(db.scan, TableName="provided", IndexName="by_state")) == 1
    tofu("destroy", "-auto-approve", changed=True)
    assert "provided" not in db.list_tables()["TableNames"]
