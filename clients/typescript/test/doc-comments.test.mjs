// The doc comments of the public API, in the declarations that editors read.

import assert from "node:assert/strict";
import { basename, dirname, join } from "node:path";
import { test } from "node:test";
import ts from "typescript";
import { PACKAGE } from "./packed.mjs";

const DIST = join(PACKAGE, "dist");
const ENTRY_POINTS = ["index", "testing", "bullmq/index"].map((name) => join(DIST, `${name}.d.ts`));

// Leaving out the types of JavaScript and Node.js keeps the test quick.
const program = ts.createProgram(ENTRY_POINTS, {
  module: ts.ModuleKind.Node16,
  noLib: true,
  types: [],
});
const checker = program.getTypeChecker();

const exportedDeclarations = ENTRY_POINTS.flatMap((path) => {
  const module = checker.getSymbolAtLocation(program.getSourceFile(path));
  return checker.getExportsOfModule(module).flatMap(findDeclarations);
});
const publicDeclarations = [...exportedDeclarations, ...findMembers(exportedDeclarations)];

/** Returns a symbol's declarations in this package, except for those generated from OpenAPI. */
function findDeclarations(symbol) {
  const target = symbol.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(symbol) : symbol;

  return (target.declarations ?? []).filter((declaration) => {
    const { fileName } = declaration.getSourceFile();
    return dirname(fileName).startsWith(DIST) && basename(fileName) !== "openapi.d.ts";
  });
}

/** Returns the members and options of declarations, and of all types that they name. */
function findMembers(declarations) {
  // The loop also visits the nodes that it adds.
  const nodes = new Set(declarations);
  for (const node of nodes) {
    if (ts.isConditionalTypeNode(node) || ts.isIndexedAccessTypeNode(node)) {
      // Such a type computes its result, and users never see the members of its operands.
      continue;
    }

    node.forEachChild((child) => {
      nodes.add(child);
    });

    const typeName = findTypeName(node);
    const symbol = typeName && checker.getSymbolAtLocation(typeName);
    for (const declaration of symbol ? findDeclarations(symbol) : []) {
      nodes.add(declaration);
    }
  }

  return [...nodes].filter(isPublicMember);
}

/** Returns the name in a reference to a type, or after `extends`. */
function findTypeName(node) {
  if (ts.isTypeReferenceNode(node)) {
    return node.typeName;
  }
  return ts.isExpressionWithTypeArguments(node) ? node.expression : undefined;
}

function isPublicMember(node) {
  const isMember = ts.isClassElement(node) || ts.isTypeElement(node);
  const isPrivate = node.name !== undefined && ts.isPrivateIdentifier(node.name);
  return isMember && !isPrivate;
}

/** Returns a text such as `job.d.ts: Job.enqueue`. */
function describe(declaration) {
  const names = [declaration.name?.getText() ?? "constructor"];
  for (let node = declaration.parent; !ts.isSourceFile(node); node = node.parent) {
    if (node.name) {
      names.unshift(node.name.getText());
    }
  }
  return `${basename(declaration.getSourceFile().fileName)}: ${names.join(".")}`;
}

function hasDescription(declaration) {
  const comments = ts.getJSDocCommentsAndTags(declaration).filter(ts.isJSDoc);
  return comments.some(({ comment }) => comment);
}

/** Returns the tags that the doc comment of a function, method or constructor lacks. */
function findMissingTags(declaration) {
  const missingTags = declaration.parameters
    .filter((parameter) => ts.getJSDocParameterTags(parameter).length === 0)
    .map((parameter) => `@param ${parameter.name.getText()}`);

  const returnType = declaration.type?.getText() ?? "void";
  const returnsValue = returnType !== "void" && returnType !== "Promise<void>";
  if (returnsValue && !ts.getJSDocReturnTag(declaration)) {
    missingTags.push("@returns");
  }

  return missingTags;
}

test("each exported name, public member and option has a doc comment", () => {
  const undocumented = publicDeclarations.filter((declaration) => !hasDescription(declaration));
  assert.deepEqual(undocumented.map(describe), []);

  // The search must reach all entry points, inline options, and types that are not exported.
  const names = publicDeclarations.map(describe);
  assert.ok(names.includes("testing.d.ts: FakeQueue.runAll"));
  assert.ok(names.includes("queue.d.ts: Queue.addBulk"));
  assert.ok(names.includes("steps.d.ts: Steps.wait.options.timeout"));
  assert.ok(names.includes("outbox.d.ts: Queryable.query"));
});

test("each public function describes its parameters and its result", () => {
  const functions = publicDeclarations.filter(
    (declaration) => ts.isFunctionLike(declaration) && !ts.isAccessor(declaration),
  );

  const omissions = functions.flatMap((declaration) =>
    findMissingTags(declaration).map((tag) => `${describe(declaration)} lacks ${tag}`),
  );
  assert.deepEqual(omissions, []);
});
