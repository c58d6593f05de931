locals {
  backups = var.backup_bucket == null ? 0 : 1

  # What the placeholders in the bucket's policy stand for.
  principals = {
    DRIFTLESS_ROLE_ARN    = concat([aws_iam_role.pod["driftless"].arn], aws_iam_role.restore[*].arn)
    AUTH_SERVERS_ROLE_ARN = [aws_iam_role.pod["auth_servers"].arn]
  }
}

resource "aws_s3_bucket" "backup" {
  count    = local.backups
  provider = aws.backup

  region              = var.backup_bucket.region
  bucket              = var.backup_bucket.name
  object_lock_enabled = true

  lifecycle {
    precondition {
      condition     = coalesce(var.backup_bucket.owner, local.account) == data.aws_caller_identity.backup.account_id
      error_message = "`backup_profile` and `expected_bucket_owner` in the backup's URI must name the same account."
    }
  }
}

resource "aws_s3_bucket_object_lock_configuration" "backup" {
  count    = local.backups
  provider = aws.backup

  region = var.backup_bucket.region
  bucket = aws_s3_bucket.backup[0].id

  rule {
    default_retention {
      mode = "COMPLIANCE"
      days = var.backup_retention_days
    }
  }
}

resource "aws_s3_bucket_public_access_block" "backup" {
  count    = local.backups
  provider = aws.backup

  region                  = var.backup_bucket.region
  bucket                  = aws_s3_bucket.backup[0].id
  block_public_acls       = true
  block_public_policy     = true
  ignore_public_acls      = true
  restrict_public_buckets = true
}

resource "aws_s3_bucket_policy" "backup" {
  count    = can(var.policies.backup_bucket) ? 1 : 0
  provider = aws.backup

  region = var.backup_bucket.region
  bucket = aws_s3_bucket.backup[0].id
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [
      for statement in var.policies.backup_bucket.Statement :
      merge(statement, { Principal = { AWS = local.principals[statement.Principal.AWS] } })
    ]
  })
}

# The parts of an interrupted upload are billed until they are removed.
resource "aws_s3_bucket_lifecycle_configuration" "backup" {
  count    = local.backups
  provider = aws.backup

  region = var.backup_bucket.region
  bucket = aws_s3_bucket.backup[0].id

  rule {
    id     = "unfinished-uploads"
    status = "Enabled"

    filter {}

    abort_incomplete_multipart_upload {
      days_after_initiation = 7
    }
  }
}

# For a person who restores after the cluster's whole account is lost. So it is in the account of the backup.
resource "aws_iam_role" "backup_reader" {
  count    = local.backups
  provider = aws.backup

  name = "${var.eks_cluster}-backup-reader"
  assume_role_policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect    = "Allow"
      Action    = "sts:AssumeRole"
      Principal = { AWS = "arn:${data.aws_partition.current.partition}:iam::${data.aws_caller_identity.backup.account_id}:root" }
    }]
  })
}

resource "aws_iam_role_policy" "backup_reader" {
  count    = local.backups
  provider = aws.backup

  name = "backup"
  role = aws_iam_role.backup_reader[0].name
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = concat(
      [{
        Effect   = "Allow"
        Action   = ["s3:GetObject", "s3:GetObjectVersion", "s3:ListBucket", "s3:ListBucketVersions"]
        Resource = [aws_s3_bucket.backup[0].arn, "${aws_s3_bucket.backup[0].arn}/*"]
      }],
      [for key in compact([var.backup_bucket.kms_key]) : { Effect = "Allow", Action = ["kms:Decrypt"], Resource = [startswith(key, "arn:") ? key : "*"] }],
    )
  })
}
