"""Fake AWS: moto's server, with the checks that moto omits.

These are signatures, botocore's models, client tokens, double attachment of a volume, and the masters' IAM policy."""
import base64
import fnmatch
import functools
import itertools
import json
import os
import re
import urllib.parse
from xml.sax.saxutils import escape

os.environ["MOTO_EC2_LOAD_DEFAULT_AMIS"] = "false"
import botocore.session
import moto.core.responses
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.serialize import EC2Serializer
from common import TOKEN, Base, Refused, demand
from moto.backends import get_backend
from moto.ec2.models.amis import Ami
from moto.moto_server.werkzeug_app import create_backend_app

REGION = "eu-central-1"
READS = ("Describe", "Get")
ACCOUNTS = itertools.count(100000000000)
model = functools.cache(botocore.session.get_session().get_service_model)
server = functools.cache(lambda service: create_backend_app(service).test_client())
# moto would inspect several hundred methods for every request.
moto.core.responses.method_names_from_class = functools.cache(moto.core.responses.method_names_from_class)


def check(shape, value, is_ec2, path):
    if shape.type_name == "structure":
        wire = lambda name: EC2Serializer()._get_serialized_name(shape.members[name], name) if is_ec2 else name
        members = {wire(name): member for name, member in shape.members.items()}
        demand({*map(wire, shape.required_members)} <= {*value} <= {*members}, f"{path} cannot have {[*value]}")
        for name, field in value.items():
            check(members[name], field, is_ec2, f"{path}.{name}")
    elif shape.type_name == "list":
        for item in (value if is_ec2 else value["member"]).values():
            check(shape.member, item, is_ec2, path)
    else:
        demand(isinstance(value, str) and value in (shape.metadata.get("enum") or [value]), f"{path} cannot be {value}")


class Cloud(Base):
    IDENTITY_PATH = "/latest/meta-data/identity-credentials/ec2/security-credentials/ec2-instance"
    REFUSALS = {
        "throttled": (503, "RequestLimitExceeded", "Request limit exceeded."),
        "expired": (400, "RequestExpired", "Request has expired."),
        "denied": (403, "UnauthorizedOperation", "You are not authorized to perform this operation."),
        "quota": (400, "VcpuLimitExceeded", "You have requested more vCPU capacity than your current vCPU limit allows."),
    }

    def __init__(self):
        super().__init__()
        self.account, self.tokens = str(next(ACCOUNTS)), {}
        # The ARNs of the keys that instances got from their metadata servers.
        self.sessions = {}
        # EC2's responses to reads since the last change, by request body. moto takes long to serialize them.
        self.reads = {}
        self.ec2, self.elb, self.scaling = (get_backend(one)[self.account][REGION] for one in ("ec2", "elbv2", "autoscaling"))
        self.iam = get_backend("iam")[self.account]["global"]
        for id, name in ("ami-12", "debian-12-amd64-20260101-1"), ("ami-13", "another"):
            self.ec2.amis[id] = Ami(self.ec2, id, name=name, owner_id="136693071363", public=True, root_device_name="/dev/xvda")
        self.before = {id for _, id, _ in self.things()}

    def error(self, status, code, message):
        return status, f"<Response><Errors><Error><Code>{code}</Code><Message>{escape(message)}</Message></Error></Errors></Response>"

    def read(self, request):
        signed = r"Credential=(\w+)/\d+/(.+)/(\w+)/aws4_request, SignedHeaders=(.+), Signature=(\w+)"
        key, region, service, headers, signature = re.search(signed, request.headers["authorization"]).groups()
        same = AWSRequest("POST", f"http://{request.headers['host']}/", {one: request.headers[one] for one in headers.split(";")}, request.body)
        same.context["timestamp"], signer = request.headers["x-amz-date"], SigV4Auth(Credentials(key, TOKEN), service, region)
        is_signed = signer.signature(signer.string_to_sign(same, signer.canonical_request(same)), same) == signature
        if service == "sts" and not is_signed:
            raise Refused(403, "SignatureDoesNotMatch", "The request signature we calculated does not match the signature you provided.")
        demand(is_signed, "the signature")
        if region != ("us-east-1" if service == "iam" else REGION):
            raise Refused(401, "AuthFailure", "AWS was not able to validate the provided access credentials")
        request.service, request.form = service.replace("elasticloadbalancing", "elbv2"), {}
        for name, value in urllib.parse.parse_qsl(request.body, keep_blank_values=True):
            *path, last = name.split(".")
            functools.reduce(lambda inner, step: inner.setdefault(step, {}), path, request.form)[last] = value
        action = request.form.pop("Action")
        demand(request.form.pop("Version") == model(request.service).api_version, "the version")
        check(model(request.service).operation_model(action).input_shape, request.form, service == "ec2", action)
        demand(key not in self.sessions or service == "sts", "an instance identity has no permissions")
        if action in ("RunInstances", "CreateLaunchTemplate"):
            options = request.form.get("LaunchTemplateData", request.form)["MetadataOptions"]
            demand(options == {"HttpTokens": "required", "HttpPutResponseHopLimit": "1"}, "IMDSv2 with one hop")
            demand("IamInstanceProfile" not in request.form.get("LaunchTemplateData", {}), "nodes have no role")
        # GetCallerIdentity needs no permission.
        if key == "masters" and service != "sts":
            statements = [one for role in self.iam.roles.values() for one in json.loads(role.policies["hactl"])["Statement"]]
            demand(any(fnmatch.fnmatch(f"{service}:{action}", may) for one in statements for may in one["Action"]), f"masters may not {action}")
        request.action, request.key = action, key
        return action, "list" if action.startswith(READS) else "write"

    def identity(self, name, request, flaw):
        id = next(one.id for one in self.living() if name in (one.id, self.tag(one.id, "hactl-master")))
        account, role = "999999999999" if flaw == "other-account" else self.account, "developer" if flaw == "ordinary-role" else "aws:ec2-instance"
        key = f"ASIA{len(self.sessions)}"
        self.sessions[key] = f"arn:aws:sts::{account}:assumed-role/{role}/{'i-0' if flaw == 'other-id' else id}"
        return 200, {"Code": "Success", "AccessKeyId": key, "SecretAccessKey": "guessed" if flaw == "forged" else TOKEN, "Token": "IQo+/t=="}

    def carry_out(self, request):
        if request.action == "GetCallerIdentity":
            arn = self.sessions.get(request.key, f"arn:aws:iam::{self.account}:user/{request.key}")
            result = f"<GetCallerIdentityResult><Arn>{arn}</Arn><Account>{arn.split(':')[4]}</Account></GetCallerIdentityResult>"
            return 200, f"<GetCallerIdentityResponse>{result}</GetCallerIdentityResponse>"
        if request.action == "AttachVolume" and self.ec2.get_volume(request.form["VolumeId"]).attachment:
            raise Refused(400, "VolumeInUse", "It is already attached to an instance.")
        if not request.action.startswith(READS):
            self.reads.clear()
        elif request.service == "ec2":
            if request.body not in self.reads:
                self.reads[request.body] = self.forward(request)
            return self.reads[request.body]
        token = request.form.get("ClientToken")
        if token is None or self.tokens.get(token, (0,))[0] != 200:
            self.tokens[token] = self.forward(request)
        return self.tokens[token]

    def forward(self, request):
        answer = server(request.service).post("/", data=request.body, headers={**request.headers, "x-moto-account-id": self.account})
        demand(answer.status_code != 500, request.body)
        return answer.status_code, answer.text

    def living(self):
        return [one for one in self.ec2.all_instances() if one.state != "terminated"]

    def tag(self, id, key):
        return self.ec2.tags.get(id, {}).get(key)

    def things(self):
        ec2 = self.ec2
        yield from (("instance", one.id, self.tag(one.id, "Name")) for one in self.living())
        for id in [*ec2.vpcs, *ec2.internet_gateways, *ec2.volumes, *(one.id for one in ec2.describe_subnets())]:
            yield id.split("-")[0], id, self.tag(id, "Name")
        yield from (("sg", one.id, one.name) for one in ec2.describe_security_groups() if one.name != "default")
        yield from (("route", one.id, one.destination_cidr_block) for table in ec2.route_tables.values() for one in table.routes)
        for all in (ec2.launch_templates, self.elb.load_balancers, self.elb.target_groups, self.scaling.autoscaling_groups,
                    self.iam.roles, self.iam.instance_profiles):
            yield from ((type(one).__name__, id, one.name) for id, one in all.items())

    def view(self):
        return {
            "things": sorted(f"{kind} {name}" for kind, id, name in self.things() if id not in self.before),
            "machines": {self.tag(one.id, "hactl-master") or one.id: self.machine(one) for one in self.living()},
            "ports": [self.port(balancer, one) for balancer in self.elb.load_balancers.values() for one in balancer.listeners.values()],
        }

    def machine(self, one):
        pool = self.ec2.launch_template_name_to_ids.get(self.tag(one.id, "hactl-pool"))
        script = self.ec2.launch_templates[pool].latest_version().data["UserData"] if pool else one.user_data
        disks = [id for id, disk in self.ec2.volumes.items() if disk.attachment and disk.attachment.instance.id == one.id and self.tag(id, "Name")]
        return {"address": one.private_ip, "script": base64.b64decode(str(script or "")).decode(), "rights": bool(one.iam_instance_profile),
                "disks": {id: "by-id/nvme-Amazon_Elastic_Block_Store_" + id.replace("-", "") for id in disks}}

    def port(self, balancer, listener):
        group = self.elb.target_groups[listener.default_actions[0].data["TargetGroupArn"]]
        rules = [rule for id in balancer.security_groups for rule in self.ec2.get_security_group_from_id(id).ingress_rules]
        return {"address": balancer.dns_name, "port": int(listener.port), "to": int(group.port), "health": int(group.health_check_port),
                "sources": [rule.ip_range["CidrIp"] for rule in rules if rule.from_port == int(listener.port)],
                "targets": [one.private_ip for one in self.living() if any(target["Id"] == one.id for target in group.targets.values())]}

    def kill(self, name):
        self.reads.clear()
        ids = [one.id for one in self.living() if name in (one.id, self.tag(one.id, "hactl-master"))]
        self.ec2.terminate_instances(ids)
        self.scaling.notify_terminate_instances(ids)

    def disown(self):
        self.reads.clear()
        for tags in [*self.ec2.tags.values(), *self.elb.tagging_service.tags.values()]:
            tags.pop("hactl-cluster", None)
        for one in [*self.iam.roles.values(), *self.iam.instance_profiles.values()]:
            one.tags.clear()

    def drop_balancers(self):
        self.reads.clear()
        for arn in [*self.elb.load_balancers]:
            self.elb.delete_load_balancer(arn)
