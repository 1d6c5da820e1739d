"""Reads the tokens of a running Consul, and writes the entries of an access file for them."""

from collections.abc import Iterator
from functools import cache, partial
from urllib.parse import quote

from gossip_grpc.cli.consul.api import Api, Document
from gossip_grpc.cli.consul.policies import Grants, Level, Permissions
from gossip_grpc.cli.toml_output import format_comment, format_toml
from gossip_grpc.errors import ConfigError
from gossip_grpc.process.security.access import token_hash

MANAGEMENT_POLICY, ANONYMOUS_TOKEN = (f"00000000-0000-0000-0000-00000000000{number}" for number in (1, 2))

HEADER = (
    "Converted from Consul's ACLs. A node has no separate rights for machines and sessions: every client sees the "
    "machines, a client that may write a service may register it for any machine, and one that may write keys may use "
    "sessions for them. The names of services ignore case."
)

_IDENTITIES = {"ServiceIdentities": ("builtin/service", "ServiceName"), "NodeIdentities": ("builtin/node", "NodeName")}


class AccessEntries:
    """Converts tokens. All methods raise ApiError if Consul does not respond.

    Attributes:
        warnings: what could not be expressed, each with its token's name.

    Raises:
        ConfigError: the agent's default policy may be wider than that of the servers.
    """

    def __init__(self, consul: Api) -> None:
        self.warnings: list[str] = []
        self._consul = consul
        self._read = cache(consul.get)
        agent = consul.get("agent/self")
        settings = agent.get("DebugConfig") or {}
        settings |= settings.get("ACLResolverSettings") or {}
        self._datacenter = agent["Config"]["Datacenter"]
        self._allows_by_default = settings.get("ACLDefaultPolicy") == "allow"
        if self._allows_by_default and not agent["Config"].get("Server"):  # also if its files merely omit the setting
            raise ConfigError(
                "this agent is a client whose default_policy is allow, but the servers decide, and may deny; name a "
                "server with --consul"
            )

    def format_file(self, default_secret: str) -> str:
        """Return the file. Callers without a token get the rights of the agent's default token, if it has one.

        Raises:
            ConfigError: Consul hides the secrets, or lacks the default token.
        """
        listed = sorted(one["AccessorID"] for one in self._consul.get("acl/tokens"))
        if not all(listed):
            raise ConfigError("Consul is still upgrading its legacy tokens; try again in a minute")
        tokens = [self._consul.get(f"acl/token/{quote(accessor)}") for accessor in listed]
        if any(token["SecretID"] == "<hidden>" for token in tokens):
            raise ConfigError('Consul hides the secrets; set CONSUL_HTTP_TOKEN to a token with acl = "write"')
        field, wanted = ("SecretID", default_secret) if default_secret else ("AccessorID", ANONYMOUS_TOKEN)
        default = [token for token in tokens if token[field] == wanted]
        if default_secret and not default:
            raise ConfigError("Consul does not list the agent's default token; omit --agent-config")
        parts = [self._format_token(token) for token in tokens if token["AccessorID"] != ANONYMOUS_TOKEN]
        parts += [self._format_token(token, is_for_anyone=True) for token in default]
        return "\n\n".join([format_comment(HEADER), *filter(None, parts)])

    def _format_token(self, token: Document, *, is_for_anyone: bool = False) -> str:
        name = f"{(token.get('Description') or 'token')[:80]} ({token['AccessorID'][-8:]})"
        name = "callers without a token" if is_for_anyone else name
        identity = "anyone = true" if is_for_anyone else f'token_sha256 = "{token_hash(token["SecretID"])}"'
        head, entries = f"[[client]]\nname = {format_toml(name)}\n{identity}\n", []
        may_list = partial(self._consul.may_list, token["SecretID"])
        permissions = Permissions(allows_by_default=self._allows_by_default, may_list=may_list)
        try:
            is_management = self._add_token(permissions, token)
        except ConfigError as error:
            notes = [f"it is left out, because {error}"]
        else:
            reads, writes = permissions.convert()
            notes = permissions.notes
            if is_management and writes == Grants(["*"], ["*"]) and not is_for_anyone:
                entries, notes = [f'{head}role = "admin"'], []
            else:
                entries += [head + _format_grants("write", writes)] * any(writes)
                # An entry that grants nothing still tells a valid token from a wrong one.
                if reads != writes or not (entries or is_for_anyone):
                    entries.append(head + _format_grants("read", reads))
        self.warnings += (notes := [f"{name}: {note}" for note in notes])
        return "\n".join([*map(format_comment, notes), *entries])

    def _add_token(self, permissions: Permissions, token: Document) -> bool:
        """Add all rules of a token, and return whether it has the management policy. Raises ConfigError."""
        if token.get("ExpirationTime"):
            raise ConfigError("it expires, which the token of a node cannot")
        if token.get("Rules"):
            permissions.add_policy("of the token itself", token["Rules"], is_legacy=True)
        is_management = False
        for holder in (token, *(self._read(f"acl/role/{quote(one['ID'])}") for one in token.get("Roles") or ())):
            for link in holder.get("Policies") or ():
                if self._applies(policy := self._read(f"acl/policy/{quote(link['ID'])}")):
                    permissions.add_policy(policy["Name"], policy["Rules"])
                    is_management |= policy["ID"] == MANAGEMENT_POLICY
            for template, name in self._iter_templates(holder):
                _add_template(permissions, template, name)
        return is_management

    def _iter_templates(self, holder: Document) -> Iterator[tuple[str, str]]:
        for field, (template, name_field) in _IDENTITIES.items():
            yield from ((template, one[name_field]) for one in holder.get(field) or () if self._applies(one))
        for one in filter(self._applies, holder.get("TemplatedPolicies") or ()):
            yield one["TemplateName"], (one.get("TemplateVariables") or {}).get("Name", "")

    def _applies(self, part: Document) -> bool:
        return self._datacenter in (part.get("Datacenters") or [part.get("Datacenter") or self._datacenter])


def _add_template(permissions: Permissions, template: str, name: str) -> None:
    """Add the rules that Consul derives from an identity or a templated policy."""
    if template not in ("builtin/service", "builtin/node", "builtin/dns"):
        raise ConfigError(f"the rules of its templated policy {template} are not known")
    permissions.add_rule("service", "", Level.READ, is_prefix=True)
    if template == "builtin/node":
        permissions.add_rule("node", name, Level.WRITE)
        return
    permissions.add_rule("node", "", Level.READ, is_prefix=True)
    for service in (name, f"{name}-sidecar-proxy") if template == "builtin/service" else ():
        permissions.add_rule("service", service, Level.WRITE)


def _format_grants(role: str, grants: Grants) -> str:
    """Empty lists are written too, because an entry without any list would allow everything."""
    return f'role = "{role}"\nkv = {format_toml(grants.kv)}\nservice = {format_toml(grants.service)}'
