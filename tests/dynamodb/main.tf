# A table that uses all supported features. `test_programs.py` creates it, then updates it.

variable "endpoint" {}
variable "changed" { default = false }

provider "aws" {
  region                      = "us-east-1"
  access_key                  = "any"
  secret_key                  = "any"
  skip_credentials_validation = true
  skip_metadata_api_check     = true
  skip_requesting_account_id  = true
  endpoints { dynamodb = var.endpoint }
}

resource "aws_dynamodb_table" "orders" {
  name             = "provided"
  hash_key         = "customer"
  range_key        = "number"
  billing_mode     = var.changed ? "PROVISIONED" : "PAY_PER_REQUEST"
  read_capacity    = var.changed ? 5 : null
  write_capacity   = var.changed ? 6 : null
  stream_enabled   = var.changed
  stream_view_type = var.changed ? "NEW_AND_OLD_IMAGES" : null
  tags             = var.changed ? { cost = "low" } : { team = "shop" }

  dynamic "attribute" {
    for_each = { customer = "S", number = "N", day = "S", (var.changed ? "state" : "shop") = "S" }
    content {
      name = attribute.key
      type = attribute.value
    }
  }
  local_secondary_index {
    name            = "by_day"
    range_key       = "day"
    projection_type = "KEYS_ONLY"
  }
  global_secondary_index {
    name               = var.changed ? "by_state" : "by_shop"
    hash_key           = var.changed ? "state" : "shop"
    projection_type    = "INCLUDE"
    non_key_attributes = ["total"]
    read_capacity      = var.changed ? 1 : null
    write_capacity     = var.changed ? 2 : null
  }
  ttl {
    attribute_name = "ends"
    enabled        = true
  }
}

resource "aws_dynamodb_table_item" "first" {
  table_name = aws_dynamodb_table.orders.name
  hash_key   = "customer"
  range_key  = "number"
  item       = jsonencode({ customer = { S = "ada" }, number = { N = "1" }, state = { S = "paid" } })
}
