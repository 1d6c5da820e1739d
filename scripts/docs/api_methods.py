"""A Griffe extension that shows the clients' generated methods in the Python API reference.

A client class defines most methods by assignment, such as `get = blocking(data.get_entry)`, so static analysis sees
only an attribute. This extension replaces each such attribute with a method that has the operation's parameters and
docstring, and the return type that the wrapper declares.
"""

from typing import Any

import griffe
from griffe import ExprCall, ExprName, ExprSubscript, ExprTuple


class GeneratedMethods(griffe.Extension):
    """Turns the assignments in the client's classes into documented methods."""

    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        """Rewrites the classes once the whole package is loaded, when names in other modules can be resolved."""
        modules = pkg["client.clusters"], pkg["client.groups"], pkg["client.receipt_views"]
        for owner in (member for module in modules for member in module.members.values()):
            if not isinstance(owner, griffe.Class):
                continue
            for name, member in list(owner.members.items()):
                if not isinstance(member, griffe.Attribute) or not isinstance(member.value, ExprCall):
                    continue
                if "class-attribute" in member.labels:
                    owner.set_member(name, _build_method(member, member.value))
                else:  # `self.kv = KeyValue(self)` gets a link to its class
                    member.annotation = member.annotation or member.value.function


def _build_method(attribute: griffe.Attribute, call: Any) -> griffe.Function:
    if call.function.canonical_path == "typing.cast":  # it only adds overloads for type checkers
        call = call.arguments[1]
    operation_name, *container = call.arguments
    wrapper = attribute.modules_collection[call.function.canonical_path]
    module, _, function = str(operation_name).partition(".")  # a later method, such as `locks`, may have its name
    operation = attribute.modules_collection[f"{attribute.module.resolve(module)}.{function}"]

    item = operation.returns.slice  # ClientCall[T], Listing[T] or Stream[T]
    variables = {"T": item, "R": ExprSubscript(container[0], item) if container else None}
    returns = _substitute(wrapper.returns.slice.elements[-1], variables)  # Callable[..., RESULT]
    is_async = str(returns).startswith("Coroutine[")

    method = griffe.Function(
        attribute.name,
        parameters=griffe.Parameters(griffe.Parameter("self"), *operation.parameters),
        returns=returns.slice.elements[-1] if is_async else returns,
        docstring=griffe.Docstring(operation.docstring.value, parser="google"),
        lineno=attribute.lineno,
        endlineno=attribute.endlineno,
    )
    if is_async:
        method.labels.add("async")
    return method


def _substitute(annotation: Any, variables: dict[str, Any]) -> Any:
    """Returns a copy of an annotation with its type variables replaced."""
    if isinstance(annotation, ExprName):
        return variables.get(annotation.name, annotation)
    if isinstance(annotation, ExprSubscript):
        return ExprSubscript(annotation.left, _substitute(annotation.slice, variables))
    if isinstance(annotation, ExprTuple):
        return ExprTuple([_substitute(element, variables) for element in annotation.elements], implicit=True)
    return annotation
