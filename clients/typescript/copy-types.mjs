// The package has one copy of its code, in CommonJS, so that `instanceof` works however an application loads it. But an
// ES module needs declarations of its own kind, because @bufbuild/protobuf has incompatible types for the two kinds.
import { cpSync, readdirSync, rmSync, writeFileSync } from "node:fs";

rmSync("dist/esm", { recursive: true, force: true });
for (const name of readdirSync("dist", { recursive: true })) {
  if (name.endsWith(".d.ts")) cpSync(`dist/${name}`, `dist/esm/${name}`);
}
writeFileSync("dist/esm/package.json", '{ "type": "module" }\n');
