"""A kopf operator for Greetings. It registers its own admission webhooks, which are reached through a Service."""
import kopf

GREETINGS = ("example.com", "v1", "greetings")


async def serve_webhooks(handler):
    server = kopf.WebhookServer(addr="0.0.0.0", port=9443, certfile="/tls/tls.crt", pkeyfile="/tls/tls.key", cafile="/tls/tls.crt")
    async for config in server(handler):
        yield {"service": {"namespace": "default", "name": "greeter"}, "caBundle": config["caBundle"]}


@kopf.on.startup()
def configure(settings, **_):
    settings.admission.server = serve_webhooks
    settings.admission.managed = "greeter.example.com"


# The ID becomes the path on the Service, which must not contain an underscore.
@kopf.on.mutate(*GREETINGS, id="default-word", operations=["CREATE"])
def default_word(spec, patch, **_):
    patch.spec["word"] = spec.get("word", "hello")


@kopf.on.validate(*GREETINGS, id="reject-nobody", operations=["CREATE"])
def reject_nobody(spec, **_):
    if spec["name"] == "nobody":
        raise kopf.AdmissionError("nobody cannot be greeted")


@kopf.on.create(*GREETINGS)
@kopf.on.update(*GREETINGS)
def greet(spec, patch, **_):
    patch.status["text"] = f"{spec['word']} {spec['name']}"


@kopf.on.delete(*GREETINGS)
def release(**_):
    """Makes kopf add a finalizer, which only the running operator removes."""
