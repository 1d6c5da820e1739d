// Prints the public names of the package in the current directory, with the types of their parameters.
const { readdirSync } = require("node:fs");
const ts = require(`${process.cwd()}/node_modules/typescript`);

const program = ts.createProgram(["dist/index.d.ts"], { module: ts.ModuleKind.NodeNext, strict: true });
const checker = program.getTypeChecker();
const describeParameters = ({ parameters }) => (parameters ? `(${parameters.map((one) => one.getText()).join(", ")})` : "");

for (const name of readdirSync("dist/gen/gossip/v1")) {
  if (name.endsWith("_pb.js")) console.log(`gossip-grpc/v1/${name.replace("_pb.js", "")}`);
}
for (const exported of checker.getExportsOfModule(checker.getSymbolAtLocation(program.getSourceFile("dist/index.d.ts")))) {
  console.log(exported.name);
  for (const { name, declarations: [declared] = [] } of checker.getDeclaredTypeOfSymbol(exported).getProperties()) {
    if (!declared || name.startsWith("#") || declared.getSourceFile().fileName.includes("node_modules")) continue;
    console.log(`${exported.name}.${name}${declared.questionToken ? "?" : ""}${describeParameters(declared)}`.replace(/\s+/g, " "));
  }
}
