"""Checks the seam between Cython and Python, where the compiler accepts any attribute of any object.

    tests/python tests/layout/seam.py [EXTENSION ...]      for example `_log`, or `_wire`

A call from Cython to Python is checked in three steps. This module compares each use in Cython with the class
that the source declares for the object, mypy checks that an instance of that class is passed in, and mypy's
stubtest compares the stub with the compiled module.

Each attribute that Cython looks up at run time must belong to one of these:

| object | declared as | the attribute must be in |
|---|---|---|
| an instance of one class | `ctypedef object Event  # trio.Event` | the class that the comment names |
| an instance of one of several | `ctypedef object Owner` | `class Owner(Protocol)` in the stub |
| an extension type | `cdef class` | that class |
| a builtin type, or an import | `list`, `import os` | that type or module |
| a Python class of the extension, or its `self` | `class` | that class in the stub |

A *collaborator* is an object that is declared as a Protocol or as one of our own classes. Further rules keep
it from getting past mypy:

- One of our own classes is declared under its own name.
- A Protocol names only members that Cython uses, and has a docstring that names its implementations.
- The stub's parameters are those of the source. Where the source declares a collaborator, the stub names
  its type, and nothing enters an extension as `Any`.
- A collaborator is assigned only from a value of its type, unless there is a cast.
- A method that raises NotImplementedError, for a subclass to define, is abstract in the stub.
"""

from __future__ import annotations

import ast
import builtins
import functools
import inspect
import linecache
import pkgutil
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from Cython.Compiler import Errors, ExprNodes, Main, Nodes, Options, Pipeline
from Cython.Compiler.ParseTreeTransforms import AnalyseExpressionsTransform
from Cython.Compiler.Scanning import FileSourceDescriptor
from Cython.Compiler.Visitor import TreeVisitor

ROOT = Path(__file__).parents[2]
SOURCE = ROOT / "src"
EXTENSIONS = {
    path.stem: ".".join(path.relative_to(SOURCE).with_suffix("").parts)
    for path in sorted(SOURCE.rglob("*.pyx"))
}
LOOKUPS_BY_NAME = {"getattr", "setattr", "hasattr", "attrgetter", "methodcaller"}

Member = ast.FunctionDef | ast.AnnAssign | ast.Assign


def check_compiled(*modules: str) -> list[str]:
    """Return what stubtest finds. The stub may omit what only Cython and tests use.

    The stubs import much of the server, so one run for all modules takes hardly longer than one for each.
    """
    command = [
        sys.executable,
        "-m",
        "mypy.stubtest",
        *modules,
        "--concise",
        "--mypy-config-file=pyproject.toml",
    ]
    command += ["--ignore-missing-stub", "--ignore-disjoint-bases"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert result.stdout or not result.returncode, result.stderr
    # stubtest cannot see the parameters of `__cinit__`, so `check_sources` compares those of constructors.
    return [line for line in result.stdout.splitlines() if ".__init__ is inconsistent" not in line]


def check_sources(source: Path, module: str) -> list[str]:
    """Return the differences between the Cython sources of a module in the folder `source` and its stub."""
    path = source.joinpath(*module.split("."))
    tree = analyse(source, module, path.with_suffix(".pyx"))
    stub = Stub(path.with_suffix(".pyi"))
    definitions = Definitions()
    definitions.visit(tree)
    checker = UseChecker(stub, definitions)
    checker.visit(tree)
    problems = [*checker.problems, *stub.problems(checker.used), *compare_definitions(definitions, stub)]
    return list(dict.fromkeys(problems))


def analyse(source: Path, module: str, path: Path) -> Nodes.ModuleNode:
    """Run the compiler until it has determined the type of each expression."""
    options = Options.CompilationOptions(
        Options.default_options, include_path=[str(source)], language_level=3
    )
    Errors.init_thread()
    Errors.open_listing_file(None)
    unit = Main.CompilationSource(FileSourceDescriptor(str(path)), module, str(source))
    result = Main.create_default_resultobj(unit, options)
    stages = Pipeline.create_pyx_pipeline(Main.Context.from_options(options), options, result)
    last = [isinstance(stage, AnalyseExpressionsTransform) for stage in stages].index(True)
    error, tree = Pipeline.run_pipeline(stages[: last + 1], unit)
    assert error is None and not Errors.get_errors_count(), f"{path} does not compile: {error}"
    return tree


# -- the stub


class Stub:
    """The classes and functions of a .pyi or .py file. The module counts as the class with the name ""."""

    def __init__(self, path: Path) -> None:
        self.name = path.name
        module = ast.parse(path.read_text())
        self.classes = {node.name: node for node in module.body if isinstance(node, ast.ClassDef)}
        self.members = {name: members_of(node) for name, node in {"": module, **self.classes}.items()}
        self.protocols = {name for name in self.classes if "Protocol" in self.bases(name)}

    def bases(self, name: str) -> list[str]:
        return [ast.unparse(base).partition("[")[0] for base in self.classes[name].bases] if name else []

    def find(self, owner: str, name: str) -> Member | None:
        """Return a member of a class or of its bases."""
        if owner not in self.members:
            return None
        inherited = (self.find(base, name) for base in self.bases(owner))
        return self.members[owner].get(name) or next(filter(None, inherited), None)

    def problems(self, used: set[Member]) -> Iterator[str]:
        """Return the faults of the stub itself, given the members of Protocols that Cython uses."""
        for owner, members in self.members.items():
            for name, member in members.items():
                where = f"{self.name}:{member.lineno}: {owner}.{name}"
                if any(mentions(each, "Any") for each in incoming_types(member, owner in self.protocols)):
                    yield f"{where} lets an object in as Any"
                if owner in self.protocols and member not in used and not is_special(name):
                    yield f"{where} is not used by Cython"
        for name in sorted(self.protocols):
            where = f"{self.name}:{self.classes[name].lineno}: {name}"
            if not ast.get_docstring(self.classes[name]):
                yield f"{where} needs a docstring that names its implementation"
            users = [each for owner in self.members if owner != name for each in self.members[owner].values()]
            is_base = any(name in self.bases(other) for other in self.classes)
            if not is_base and not any(mentions(member, name) for member in users):
                yield f"{where} is in no annotation, so mypy compares no class with it"


def members_of(scope: ast.Module | ast.ClassDef) -> dict[str, Member]:
    """Return the members by name. A property is represented by its setter, if it has one."""
    members: dict[str, Member] = {}
    for node in scope.body:
        if isinstance(node, ast.FunctionDef):
            members[node.name] = node
        elif isinstance(node, ast.AnnAssign):
            members[ast.unparse(node.target)] = node
        elif isinstance(node, ast.Assign):
            members[ast.unparse(node.targets[0])] = node
    for node in scope.body:
        if isinstance(node, ast.FunctionDef):
            members = attributes_set_by(node) | members
    return members


def attributes_set_by(method: ast.FunctionDef) -> dict[str, Member]:
    """Return the attributes that a method sets. One without an annotation has the type of its value."""
    parameters = {each.arg: each.annotation for each in parameters_of(method)}
    attributes: dict[str, Member] = {}
    for node in ast.walk(method):
        if isinstance(node, ast.AnnAssign):
            targets, annotation = [node.target], node.annotation
        elif isinstance(node, ast.Assign):
            value = node.value
            targets = node.targets
            annotation = value.func if isinstance(value, ast.Call) else parameters.get(ast.unparse(value))
        else:
            continue
        for target in targets:
            if isinstance(target, ast.Attribute) and ast.unparse(target.value) == "self":
                attributes.setdefault(target.attr, ast.AnnAssign(target, annotation, simple=0))
    return attributes


def is_special(name: str) -> bool:
    return name.startswith("__") and name.endswith("__")


def mentions(node: ast.AST | None, name: str) -> bool:
    return node is not None and any(isinstance(each, ast.Name) and each.id == name for each in ast.walk(node))


def has_decorator(member: Member, name: str) -> bool:
    return any(ast.unparse(each).endswith(name) for each in getattr(member, "decorator_list", ()))


def is_method(member: Member) -> bool:
    is_property = has_decorator(member, "property") or has_decorator(member, ".setter")
    return isinstance(member, ast.FunctionDef) and not is_property


def is_writable(member: Member) -> bool:
    is_variable = isinstance(member, ast.AnnAssign) and not mentions(member.annotation, "Final")
    return is_variable or has_decorator(member, ".setter")


def parameters_of(function: ast.FunctionDef) -> list[ast.arg]:
    return [*function.args.posonlyargs, *function.args.args, *function.args.kwonlyargs]


def value_type(member: Member) -> ast.AST | None:
    """Return the annotation of an attribute, or of the result of a method."""
    if has_decorator(member, ".setter"):
        return parameters_of(member)[-1].annotation
    return member.returns if isinstance(member, ast.FunctionDef) else getattr(member, "annotation", None)


def incoming_types(member: Member, is_in_protocol: bool) -> list[ast.AST | None]:
    """Return the annotations of the values that Python hands to Cython through a member."""
    if is_in_protocol or has_decorator(member, "abstractmethod") or is_writable(member):
        return [value_type(member)]
    return [member.args] if is_method(member) else []


def stub_signature(function: ast.FunctionDef) -> inspect.Signature:
    arguments = function.args
    positional = [*arguments.posonlyargs, *arguments.args]
    required = len(positional) - len(arguments.defaults)
    return signature(
        [(each.arg, number >= required) for number, each in enumerate(positional)],
        [
            (each.arg, bool(default))
            for each, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True)
        ],
        has_rest=bool(arguments.vararg),
        has_keywords=bool(arguments.kwarg),
    )


def signature(
    positional: list[tuple[str, bool]],
    keywords: list[tuple[str, bool]],
    *,
    has_rest: bool,
    has_keywords: bool,
) -> inspect.Signature:
    """Build a signature from the names of parameters, and whether each has a default."""
    kinds = inspect.Parameter
    groups = {
        kinds.POSITIONAL_OR_KEYWORD: positional,
        kinds.VAR_POSITIONAL: [("args", False)] * has_rest,
        kinds.KEYWORD_ONLY: keywords,
        kinds.VAR_KEYWORD: [("kwargs", False)] * has_keywords,
    }
    return inspect.Signature(
        [
            inspect.Parameter(str(name), kind, default=... if has_default else kinds.empty)
            for kind, group in groups.items()
            for name, has_default in group
        ]
    )


# -- what the Cython sources define


def place(node: Nodes.Node) -> str:
    return f"{Path(node.pos[0].get_description()).name}:{node.pos[1]}"


def declared_name(cython_type: object) -> str | None:
    """Return the name of a type that is declared with `ctypedef object`."""
    is_declared = cython_type is not None and cython_type.is_typedef and cython_type.is_pyobject
    return cython_type.typedef_name if is_declared else None


class Definitions(TreeVisitor):
    """Collects what Python sees of an extension, by the name of the class or "", and what it imports."""

    def __init__(self) -> None:
        super().__init__()
        self.functions: dict[tuple[str, str], Nodes.DefNode] = {}
        self.properties: set[tuple[str, str]] = set()
        self.hooks: set[tuple[str, str]] = set()
        self.classes: dict[str, Nodes.CClassDefNode] = {}
        self.imports: dict[str, str] = {}
        self._owner: str | None = ""  # None within a function

    def visit_Node(self, node):
        self.visitchildren(node)

    def _visit_as(self, owner, node):
        outer, self._owner = self._owner, owner
        self.visitchildren(node)
        self._owner = outer

    def visit_CClassDefNode(self, node):
        if node.body is not None:
            self.classes[node.class_name] = node
        self._visit_as(node.class_name, node)

    def visit_PyClassDefNode(self, node):
        self._visit_as(node.name, node)

    def visit_PropertyNode(self, node):
        self.properties.add((self._owner, node.name))
        self._visit_as(None, node)

    def visit_FuncDefNode(self, node):
        function = node if isinstance(node, Nodes.DefNode) else getattr(node, "py_func", None)
        if function is not None and self._owner is not None:
            self.functions[self._owner, function.name] = function
            if only_raises_not_implemented(node.body):
                self.hooks.add((self._owner, function.name))
        self._visit_as(None, node)

    def visit_SingleAssignmentNode(self, node):
        if isinstance(node.rhs, ExprNodes.ImportNode):
            module = node.rhs.module_name.value
            self.imports[node.lhs.name] = node.lhs.name if module.startswith(f"{node.lhs.name}.") else module
        self.visitchildren(node)

    def visit_FromImportStatNode(self, node):
        for name, target in node.items:
            self.imports[target.name] = f"{node.module.module_name.value}.{name}"


def only_raises_not_implemented(body: Nodes.Node) -> bool:
    while isinstance(body, Nodes.StatListNode) and body.stats:
        body = (
            body.stats[-1]
            if len(body.stats) == 1 or isinstance(body.stats[0], Nodes.OverrideCheckNode)
            else None
        )
    return (
        isinstance(body, Nodes.RaiseStatNode) and getattr(body.exc_type, "name", "") == "NotImplementedError"
    )


def source_signature(function: Nodes.DefNode) -> inspect.Signature:
    positional = [(each.name, each.default is not None) for each in function.args if not each.kw_only]
    if function.self_in_stararg:
        positional = [("self", False)]
    return signature(
        positional,
        [(each.name, each.default is not None) for each in function.args if each.kw_only],
        has_rest=bool(function.star_arg),
        has_keywords=bool(function.starstar_arg),
    )


def compare_definitions(definitions: Definitions, stub: Stub) -> Iterator[str]:
    """Compare the functions and public fields of the source with the stub."""
    for (owner, name), function in definitions.functions.items():
        is_constructor = name == "__init__" or (
            name == "__cinit__" and (owner, "__init__") not in definitions.functions
        )
        member = stub.members.get(owner, {}).get("__init__" if is_constructor else name)
        where = f"{place(function)}: {owner}.{name}"
        if (owner, name) in definitions.hooks and not (member and has_decorator(member, "abstractmethod")):
            yield f"{where} is for a subclass to define, so it must be abstract in the stub"
        if member is None or not is_method(member) or (is_special(name) and not is_constructor):
            continue
        in_source, in_stub = source_signature(function), stub_signature(member)
        # A `__cinit__` with `**` shares its arguments with those of its bases and subclasses.
        is_shared = name == "__cinit__" and (function.starstar_arg or len(function.args) == 1)
        if in_source != in_stub and not is_shared:
            yield f"{where} has the parameters {in_source}, but {in_stub} in the stub"
        annotations = {each.arg: each.annotation for each in parameters_of(member)}
        for argument in function.args:
            if argument.name in annotations and not admits_only(
                annotations[argument.name], argument.type, stub
            ):
                yield f"{where} needs the type {argument.type} for `{argument.name}` in the stub"
    for owner, node in definitions.classes.items():
        for field in node.scope.var_entries:
            member = stub.find(owner, field.name)
            if field.visibility == "public" and not admits_only(
                member and value_type(member), field.type, stub
            ):
                yield f"{place(field)}: {owner}.{field.name} needs the type {field.type} in the stub"


def named_class(cython_type: object) -> str | None:
    """Return the dotted name in the comment of a `ctypedef object`, if it has one."""
    if not declared_name(cython_type):
        return None
    source, line, _ = cython_type.entry.pos
    comment = re.search(r"# (\w+(?:\.\w+)+)$", linecache.getline(source.filename, line).rstrip())
    return comment and comment[1]


def is_collaborator(cython_type: object, stub: Stub) -> bool:
    return declared_name(cython_type) in stub.protocols or is_ours(named_class(cython_type))


def is_ours(path: str | None) -> bool:
    return path is not None and path.startswith("liftbridge.")


def admits_only(annotation: ast.AST | None, cython_type: object, stub: Stub) -> bool:
    """Return whether an annotation makes mypy check that a value has a type that Cython only declares."""
    name = declared_name(cython_type)
    if is_collaborator(cython_type, stub):
        return mentions(annotation, name)
    return name is None or annotation is None or ast.unparse(annotation) != "object"


@functools.cache
def declarations_of(module: str) -> Stub:
    path = SOURCE.joinpath(*module.split("."))
    return Stub(path.with_suffix(".pyi" if module in EXTENSIONS.values() else ".py"))


def member_of(path: str | None, name: str) -> Member | None:
    """Return the declaration of a member if `path` is the dotted name of one of our own classes."""
    if not is_ours(path) or not inspect.isclass(found := pkgutil.resolve_name(path)):
        return None
    classes = (each for each in found.__mro__ if is_ours(each.__module__))
    members = (declarations_of(each.__module__).members.get(each.__name__, {}).get(name) for each in classes)
    return next(filter(None, members), None)


# -- what the Cython sources use


class UseChecker(TreeVisitor):
    """Checks each attribute that is looked up at run time, and each assignment to a collaborator."""

    def __init__(self, stub: Stub, definitions: Definitions) -> None:
        super().__init__()
        self.problems: list[str] = []
        self.used: set[Member] = set()
        self._stub = stub
        self._definitions = definitions

    def _report(self, node, text):
        self.problems.append(f"{place(node)}: {text}")

    def visit_Node(self, node):
        self.visitchildren(node)

    def visit_NameNode(self, node):
        if node.name in LOOKUPS_BY_NAME and not node.is_target and is_written(node):
            self._report(node, f"`{node.name}` hides an attribute from this check")

    def visit_AttributeNode(self, node):
        if is_lookup(node) and (problem := self._lookup_problem(node)):
            self._report(node, problem)
        self.visitchildren(node)

    def visit_CallNode(self, node):
        function = unwrapped(node.function)
        if is_lookup(function):
            self._check_arguments(node, function)
        elif function.type.is_cfunction and getattr(node, "args", None):
            for parameter, value in zip(function.type.args, node.args, strict=False):
                self._check_assignment(parameter.type, value)
        self.visitchildren(node)

    def visit_SingleAssignmentNode(self, node):
        is_setter_of_field = node.lhs.is_attribute and node.lhs.entry and node.lhs.entry.pos == node.pos
        if not is_setter_of_field:  # the compiler writes those, and `compare_definitions` checks their types
            self._check_assignment(node.lhs.type, node.rhs)
        self.visitchildren(node)

    def _lookup_problem(self, node) -> str | None:
        name = node.attribute
        if (owner := self._class_in_stub(node.obj)) is not None:
            if (member := self._stub.find(owner, name)) is None:
                return f"{owner} has no `{name}` in {self._stub.name}"
            self.used.add(member)
            is_refused = node.is_target and not is_writable(member)
            return (
                f"{owner}.{name} is assigned, but is read-only in {self._stub.name}" if is_refused else None
            )
        if node.obj.type.is_extension_type and node.obj.type.name in self._definitions.classes:
            return (
                None if self._extension_has(node.obj.type, name) else f"{node.obj.type.name} has no `{name}`"
            )
        if (path := self._import_path(node.obj)) is not None:
            return self._problem_in_import(node, path)
        if declared := declared_name(node.obj.type):
            return f"{declared} is neither a Protocol in {self._stub.name}, nor does a comment name its class"
        return f"`.{name}` is looked up on an object without a declared type"

    def _problem_in_import(self, node, path) -> str | None:
        name = node.attribute
        declared = declared_name(node.obj.type)
        if declared and is_ours(path) and not path.endswith(f".{declared}"):
            return f"{declared} is a second name for {path}"
        if (member := member_of(path, name)) is not None:
            is_refused = node.is_target and not is_writable(member)
            return f"{path}.{name} is assigned, but is read-only" if is_refused else None
        found = pkgutil.resolve_name(path)
        exists = hasattr(found, name) or name in getattr(found, "__annotations__", ())
        return None if exists else f"{path} has no `{name}`"

    def _member(self, lookup) -> Member | None:
        """Return the declaration of an attribute in the stub or in one of our own classes, if it has one."""
        if (owner := self._class_in_stub(lookup.obj)) is not None:
            return self._stub.find(owner, lookup.attribute)
        return member_of(self._import_path(lookup.obj), lookup.attribute)

    def _class_in_stub(self, value) -> str | None:
        """Return the class of the stub that describes a value, if there is one."""
        if (declared := declared_name(value.type)) is not None:
            return declared if declared in self._stub.classes else None
        value = unwrapped(value)
        if not value.is_name or value.type.is_extension_type:
            return None
        if value.name == "self":
            classes = [node.name for node, _, _ in self.access_path if isinstance(node, Nodes.PyClassDefNode)]
            return classes[-1] if classes else None
        return value.name if value.name in self._stub.classes else None

    def _import_path(self, value) -> str | None:
        """Return the dotted name of a module or class that has the attributes of a value, if one is known."""
        if declared_name(value.type):
            return named_class(value.type)
        if value.is_name and (value.entry.is_builtin or value.entry.scope.is_builtin_scope):
            return f"builtins.{value.name}"
        if value.type.is_builtin_type:
            name = value.type.name.partition("[")[0]
            return f"builtins.{name}" if hasattr(builtins, name) else None
        if value.type.is_extension_type:
            return f"{value.type.module_name}.{value.type.name}"
        value = unwrapped(value)
        if value.is_attribute and is_lookup(value) and not declared_name(value.obj.type):
            outer = self._import_path(value.obj)
            is_import = outer and inspect.ismodule(found := pkgutil.resolve_name(outer))
            return f"{outer}.{value.attribute}" if is_import and hasattr(found, value.attribute) else None
        return self._definitions.imports.get(value.name) if value.is_name else None

    def _extension_has(self, cython_type, name) -> bool:
        defined = self._definitions.functions.keys() | self._definitions.properties
        return any((owner, name) in defined for owner in lineage(cython_type))

    def _signature_of(self, method) -> inspect.Signature | None:
        """Return the signature of a method that is looked up at run time, unless it belongs to a library."""
        name = method.attribute
        if method.obj.type.is_extension_type and method.obj.type.name in self._definitions.classes:
            functions = (self._definitions.functions.get((each, name)) for each in lineage(method.obj.type))
            return next(map(source_signature, filter(None, functions)), None)
        member = self._member(method)
        return stub_signature(member) if member and is_method(member) else None

    def _check_arguments(self, call, function) -> None:
        if (expected := self._signature_of(function)) is None or (arguments := arguments_of(call)) is None:
            return
        count, keywords = arguments
        try:
            expected.bind(*range(1 + count), **dict.fromkeys(keywords))
        except TypeError as error:
            self._report(call, f"the call does not match {function.attribute}{expected}: {error}")

    def _check_assignment(self, target_type, value) -> None:
        """Report a value that becomes a collaborator although mypy has not checked its type."""
        target = declared_name(target_type)
        if target is None or not is_written(value):
            return
        value = unwrapped(value)
        lookup = unwrapped(value.function) if isinstance(value, ExprNodes.CallNode) else value
        if is_lookup(lookup) and (member := self._member(lookup)) is not None:
            if not admits_only(value_type(member), target_type, self._stub):
                owner = self._class_in_stub(lookup.obj) or self._import_path(lookup.obj)
                self._report(value, f"{owner}.{lookup.attribute} needs the type {target}")
        elif is_collaborator(target_type, self._stub) and (value.is_name or value.is_attribute):
            source = declared_name(value.type)
            if target not in self._types_of(source):
                self._report(value, f"a value of the type `{value.type}` is used as {target} without a cast")

    def _types_of(self, name) -> list[str]:
        bases = self._stub.bases(name) if name in self._stub.classes else []
        return [name, *(each for base in bases for each in self._types_of(base))]


def is_written(node: Nodes.Node) -> bool:
    """Return whether a node comes from a file, and not from a template of the compiler."""
    return isinstance(node.pos[0], FileSourceDescriptor)


def is_lookup(node: Nodes.Node) -> bool:
    """Return whether a node is our own code, and looks up an attribute at run time."""
    return (
        isinstance(node, ExprNodes.AttributeNode)
        and node.is_py_attr
        and not is_special(node.attribute)
        and is_written(node)
        and not isinstance(node.obj, ExprNodes.PythonCapiCallNode)
    )


def unwrapped(node: Nodes.Node) -> Nodes.Node:
    """Return an expression without the conversions and checks that the compiler has added."""
    while isinstance(node, ExprNodes.CoercionNode):
        node = node.arg
    return node


def lineage(cython_type: object) -> Iterator[str]:
    while cython_type is not None:
        yield cython_type.name
        cython_type = cython_type.base_type


def arguments_of(call: ExprNodes.CallNode) -> tuple[int, list[str]] | None:
    """Return the number of positional arguments and the keywords, or None for a call with `*` or `**`."""
    if isinstance(call, ExprNodes.SimpleCallNode):
        return len(call.args if call.arg_tuple is None else call.arg_tuple.args), []
    positional, keywords = unwrapped(call.positional_args), call.keyword_args
    if not isinstance(positional, ExprNodes.TupleNode) or not isinstance(keywords, ExprNodes.DictNode | None):
        return None
    return len(positional.args), [pair.key.value for pair in keywords.key_value_pairs] if keywords else []


if __name__ == "__main__":
    chosen = [EXTENSIONS[extension] for extension in sys.argv[1:] or EXTENSIONS]
    found = [problem for each in chosen for problem in check_sources(SOURCE, each)] + check_compiled(*chosen)
    sys.exit("\n".join(found) or None)
