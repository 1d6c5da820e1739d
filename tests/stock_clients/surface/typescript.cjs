// Prints the public names of the package in the current directory, with the types of their parameters.
const { readdirSync } = require("node:fs");
const { createRequire } = require("node:module");
const { resolve } = require("node:path");
const { API, ModuleKind } = createRequire(resolve("package.json"))("typescript/sync");

const api = new API();
const index = resolve("dist/index.d.ts");
const program = api.createProgram([index], { module: ModuleKind.NodeNext });
const { checker } = program.getProject();
const describeParameters = ({ parameters }) => (parameters ? `(${parameters.map((one) => one.getText()).join(", ")})` : "");

for (const name of readdirSync("dist/gen/gossip/v1")) {
  if (name.endsWith("_pb.js")) console.log(`gossip-grpc/v1/${name.replace("_pb.js", "")}`);
}
for (const exported of checker.getExportsOfModule(checker.getSymbolAtLocation(program.getSourceFile(index)))) {
  console.log(exported.name);
  for (const { name, declarations } of checker.getPropertiesOfType(checker.getDeclaredTypeOfSymbol(exported))) {
    const declared = declarations[0]?.resolve();
    if (!declared || name.startsWith("#") || declared.getSourceFile().fileName.includes("node_modules")) continue;
    console.log(`${exported.name}.${name}${declared.postfixToken ? "?" : ""}${describeParameters(declared)}`.replace(/\s+/g, " "));
  }
}
api.close();
