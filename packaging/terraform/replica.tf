# driftless creates the tables, because it must give them the shape of their sources. While a bucket is empty, driftless
# also gives it the default encryption and retention of its source.

locals {
  # Several pipelines can share a bucket.
  by_name = { for bucket in var.buckets : bucket.name => bucket... if coalesce(bucket.owner, local.account) == local.account }
  buckets = { for name, all in local.by_name : name => all[0] }
}

resource "aws_s3_bucket" "replica" {
  for_each = local.buckets

  region = each.value.region
  bucket = each.key
}

# The parts of an interrupted upload are billed until they are removed. Teleport completes its own within a day.
resource "aws_s3_bucket_lifecycle_configuration" "replica" {
  for_each = local.buckets

  region = each.value.region
  bucket = aws_s3_bucket.replica[each.key].id

  rule {
    id     = "unfinished-uploads"
    status = "Enabled"

    filter {}

    abort_incomplete_multipart_upload {
      days_after_initiation = 7
    }
  }
}

resource "aws_s3_bucket_versioning" "replica" {
  for_each = local.buckets

  region = each.value.region
  bucket = aws_s3_bucket.replica[each.key].id

  versioning_configuration {
    status = "Enabled"
  }
}

resource "aws_s3_bucket_public_access_block" "replica" {
  for_each = local.buckets

  region                  = each.value.region
  bucket                  = aws_s3_bucket.replica[each.key].id
  block_public_acls       = true
  block_public_policy     = true
  ignore_public_acls      = true
  restrict_public_buckets = true
}

resource "aws_kms_replica_key" "authority" {
  for_each = var.kms_keys

  primary_key_arn = each.key
  description     = "A key of the Teleport cluster ${var.teleport_cluster}"
  # The policy of the auth servers allows the keys with this tag.
  tags = { TeleportCluster = var.teleport_cluster }

  # After a failover, the live cluster signs with it.
  lifecycle {
    prevent_destroy = true
  }
}
