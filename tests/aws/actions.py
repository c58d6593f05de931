"""The IAM actions and resources of a request. Source: AWS' Service Authorization Reference. An unknown request raises."""

SETTINGS = {
    "versioning": "BucketVersioning",
    "publicAccessBlock": "BucketPublicAccessBlock",
    "encryption": "EncryptionConfiguration",
    "object-lock": "BucketObjectLockConfiguration",
}
LISTINGS = {"versions": "ListBucketVersions", "uploads": "ListBucketMultipartUploads", "list-type": "ListBucket"}


def dynamodb(operation, body, region, account):
    def table(name):
        return f"arn:aws:dynamodb:{region}:{account}:table/{name}"

    if "TransactItems" in body:
        return {(f"{kind}Item", table(one["TableName"])) for item in body["TransactItems"] for kind, one in item.items()}
    if "RequestItems" in body:
        return {(operation, table(name)) for name in body["RequestItems"]}
    if stream := body.get("StreamArn") or body.get("ShardIterator"):
        return {(operation, stream.split("|")[0])}
    index = f"/index/{body['IndexName']}" if "IndexName" in body else ""
    return {(action, table(body["TableName"] + index)) for action in [operation] + ["TagResource"] * bool(body.get("Tags"))}


def of_bucket(method, query):
    if not query:
        return {"PUT": "CreateBucket", "HEAD": "ListBucket"}[method]
    [name] = query.keys() & (SETTINGS | LISTINGS)
    return LISTINGS.get(name) or method.title() + SETTINGS[name]


def of_object(method, query):
    version = "Version" * ("versionId" in query)
    if "tagging" in query:
        return f"{method.title()}Object{version}Tagging"
    if method in ("PUT", "POST"):
        return "PutObject"
    if "uploadId" in query:
        return {"GET": "ListMultipartUploadParts", "DELETE": "AbortMultipartUpload"}[method]
    return ("DeleteObject" if method == "DELETE" else "GetObject") + version


def s3(method, bucket, key, query, headers):
    if not key:
        return {(of_bucket(method, query), f"arn:aws:s3:::{bucket}")}
    actions = [of_object(method, query)]
    if headers.get("x-amz-tagging"):
        actions.append("PutObjectTagging")
    if method == "PUT" and "if-match" in headers:
        actions.append("GetObject")
    return {(action, f"arn:aws:s3:::{bucket}/{key}") for action in actions}
