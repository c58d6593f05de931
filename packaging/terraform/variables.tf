# `driftless init` writes the first five into a file named *.auto.tfvars.json.

variable "region" {
  description = "The standby's region."
  type        = string
}

variable "teleport_cluster" {
  description = "The name of the Teleport cluster."
  type        = string
}

variable "buckets" {
  description = "The replicas of the cluster's buckets."
  type        = list(object({ name = string, region = string, kms_key = string, owner = string }))
}

variable "backup_bucket" {
  description = "The bucket of the backup, or null. `owner` is its account, if that is another one."
  type        = object({ name = string, region = string, kms_key = string, owner = string })
}

variable "policies" {
  description = "What `driftless failback --print-iam` prints, by role."
  type        = any
}

# These are yours.

variable "eks_cluster" {
  description = "The name of the standby's EKS cluster."
  type        = string
  default     = "standby"
}

variable "identity" {
  description = "How pods get their roles: `irsa` or `pod_identity`."
  type        = string
  default     = "irsa"

  validation {
    condition     = contains(["irsa", "pod_identity"], var.identity)
    error_message = "Write `irsa` or `pod_identity`."
  }
}

variable "namespace" {
  description = "The namespace of both releases."
  type        = string
  default     = "teleport"
}

variable "service_accounts" {
  description = "The names of the service accounts. Each role is named after the EKS cluster and one of them."
  type        = object({ driftless = string, auth_servers = string })
  default     = { driftless = "driftless", auth_servers = "teleport" }
}

variable "backup_profile" {
  description = "The AWS profile for the account of the backup."
  type        = string
  default     = null
}

variable "backup_retention_days" {
  description = "How long nobody can delete an object of the backup, not even the account's root user."
  type        = number
  default     = 30
}

variable "kms_keys" {
  description = "The ARNs of the cluster's multi-Region keys that need a replica in the standby's region."
  type        = set(string)
  default     = []

  validation {
    condition     = alltrue([for arn in var.kms_keys : strcontains(arn, ":key/mrk-")])
    error_message = "Only a multi-Region key can have a replica. Its id begins with `mrk-`."
  }
}

variable "dns" {
  description = "Failover records for the cluster's name: its hosted zone, and the load balancers of both sides."
  type = object({
    zone_id = string
    primary = object({ dns_name = string, zone_id = string })
    standby = object({ dns_name = string, zone_id = string })
  })
  default = null
}

variable "tags" {
  description = "Tags for all resources."
  type        = map(string)
  default     = {}
}
