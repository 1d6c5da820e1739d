// Node.js loads one copy of the code, in CommonJS, so that `instanceof` works with both `import` and `require`. Bundlers take
// this copy for both, by the condition "module", because a bundled ES module cannot `require` Node's own modules.
// An ES module also needs declarations of its own kind, because @bufbuild/protobuf has incompatible types for the two kinds.
import { execSync } from "node:child_process";
import { rmSync, writeFileSync } from "node:fs";

rmSync("dist/esm", { recursive: true, force: true });
execSync("tsc --module esnext --moduleResolution bundler --noCheck --outDir dist/esm", { stdio: "inherit" });
writeFileSync("dist/esm/package.json", '{ "type": "module" }\n');
