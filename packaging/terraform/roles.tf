data "aws_eks_cluster" "standby" {
  name = var.eks_cluster
}

locals {
  issuer = trimprefix(data.aws_eks_cluster.standby.identity[0].oidc[0].issuer, "https://")

  trust = {
    for role, account in var.service_accounts : role => {
      irsa = {
        Effect    = "Allow"
        Action    = "sts:AssumeRoleWithWebIdentity"
        Principal = { Federated = "${local.iam}:oidc-provider/${local.issuer}" }
        Condition = { StringEquals = {
          "${local.issuer}:aud" = "sts.amazonaws.com"
          "${local.issuer}:sub" = "system:serviceaccount:${var.namespace}:${account}"
        } }
      }
      pod_identity = {
        Effect    = "Allow"
        Action    = ["sts:AssumeRole", "sts:TagSession"]
        Principal = { Service = "pods.eks.amazonaws.com" }
        Condition = { StringEquals = {
          "aws:RequestTag/eks-cluster-arn"            = data.aws_eks_cluster.standby.arn
          "aws:RequestTag/kubernetes-namespace"       = var.namespace
          "aws:RequestTag/kubernetes-service-account" = account
        } }
      }
    }
  }
}

resource "aws_iam_role" "pod" {
  for_each = var.service_accounts

  name               = "${var.eks_cluster}-${each.value}"
  assume_role_policy = jsonencode({ Version = "2012-10-17", Statement = [local.trust[each.key][var.identity]] })
}

resource "aws_iam_role_policy" "pod" {
  for_each = var.service_accounts

  name   = "backends"
  role   = aws_iam_role.pod[each.key].name
  policy = jsonencode(var.policies[each.key])
}

resource "aws_eks_pod_identity_association" "pod" {
  for_each = { for role, account in var.service_accounts : role => account if var.identity == "pod_identity" }

  cluster_name    = var.eks_cluster
  namespace       = var.namespace
  service_account = each.value
  role_arn        = aws_iam_role.pod[each.key].arn
}

# For a person who runs `driftless restore` in place, when both EKS clusters are gone.
resource "aws_iam_role" "restore" {
  count = local.backups

  name = "${var.eks_cluster}-restore"
  assume_role_policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = "sts:AssumeRole", Principal = { AWS = "${local.iam}:root" } }]
  })
}

resource "aws_iam_role_policy" "restore" {
  count = local.backups

  name   = "backends"
  role   = aws_iam_role.restore[0].name
  policy = jsonencode(var.policies.restore)
}
