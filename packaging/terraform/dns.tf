# The name moves when one object appears in the standby's region. That needs no call to the API of Route 53, which may be
# down with us-east-1. It never moves by itself, because the standby serves nothing before `promote`.

locals {
  switches = var.dns == null ? 0 : 1

  records = var.dns == null ? {} : {
    for pair in setproduct([var.teleport_cluster, "*.${var.teleport_cluster}"], ["primary", "standby"]) :
    "${pair[0]} ${pair[1]}" => { name = pair[0], side = pair[1] }
  }
}

resource "aws_s3_bucket" "switch" {
  count = local.switches

  bucket_prefix = "driftless-dns-"
}

resource "aws_s3_bucket_public_access_block" "switch" {
  count = local.switches

  bucket             = aws_s3_bucket.switch[0].id
  block_public_acls  = true
  ignore_public_acls = true
}

resource "aws_s3_bucket_policy" "switch" {
  count = local.switches

  bucket = aws_s3_bucket_public_access_block.switch[0].bucket
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [
      {
        # Health checks are anonymous.
        Effect    = "Allow"
        Principal = "*"
        Action    = "s3:GetObject"
        Resource  = "${aws_s3_bucket.switch[0].arn}/promoted"
      },
      {
        Effect    = "Allow"
        Principal = { AWS = aws_iam_role.pod["driftless"].arn }
        Action    = ["s3:PutObject", "s3:DeleteObject"]
        Resource  = "${aws_s3_bucket.switch[0].arn}/promoted"
      },
    ]
  })
}

resource "aws_route53_health_check" "not_promoted" {
  count = local.switches

  type               = "HTTPS"
  fqdn               = aws_s3_bucket.switch[0].bucket_regional_domain_name
  port               = 443
  resource_path      = "/promoted"
  invert_healthcheck = true
  request_interval   = 10
  failure_threshold  = 3
}

resource "aws_route53_record" "cluster" {
  for_each = local.records

  zone_id         = var.dns.zone_id
  name            = each.value.name
  type            = "A"
  set_identifier  = each.value.side
  health_check_id = each.value.side == "primary" ? aws_route53_health_check.not_promoted[0].id : null

  failover_routing_policy {
    type = each.value.side == "primary" ? "PRIMARY" : "SECONDARY"
  }

  alias {
    name                   = var.dns[each.value.side].dns_name
    zone_id                = var.dns[each.value.side].zone_id
    evaluate_target_health = false
  }
}
