// Rejects the input that JavaScript and protobuf would silently ignore: a misspelled `ttl` would make a key permanent.
import { isUint8Array } from "node:util/types";
import { type DescField, type DescMessage, isMessage, ScalarType } from "@bufbuild/protobuf";

/** Rejects every name but these. An option of another method is unknown too, because it would have no effect. */
export function checkOptions<T extends object>(options: T, ...known: (keyof T & string)[]): void {
  if (!isRecord(options))
    throw new TypeError(`the options must be an object, such as { ${known[0]}: ... }, not ${describeType(options)}`);
  for (const name of Object.keys(options))
    if (!(known as string[]).includes(name))
      throw new TypeError(`the option ${name} is unknown; the options are ${known.join(", ")}`);
}

/** Rejects an unknown field at any depth, and a value that protobuf would read as another one. */
export function checkFields(schema: DescMessage, given: unknown): void {
  const isGenerated = isMessage(given, schema);
  if (!isRecord(given)) throw new TypeError(`${schema.name} must be an object, not ${describeType(given)}`);
  for (const [name, value] of Object.entries(given)) {
    const member = schema.members.find(({ localName }) => localName === name);
    if (!member) {
      if (isGenerated) continue; // such as $typeName
      const known = schema.members.map(({ localName }) => localName).join(", ");
      throw new TypeError(`the field ${name} is unknown; the fields of ${schema.name} are ${known}`);
    }
    if (value === undefined || value === null) continue;
    if (member.kind === "field") checkValue(member, value);
    else {
      const choice = value as { case?: string; value?: unknown };
      const field = member.fields.find(({ localName }) => localName === choice.case);
      if (field) checkValue(field, choice.value);
      else if (!isRecord(value) || Object.values(value).some((part) => part !== undefined)) {
        const cases = member.fields.map(({ localName }) => localName).join(", ");
        throw new TypeError(`${name} must be { case, value }, with one of the cases ${cases}`);
      }
    }
  }
}

function checkValue(field: DescField, value: unknown): void {
  let items = [value];
  if (field.fieldKind === "list") {
    if (!Array.isArray(value)) throw new TypeError(`${field.localName} must be an array, not ${describeType(value)}`);
    items = value;
  } else if (field.fieldKind === "map") {
    if (!isRecord(value)) throw new TypeError(`${field.localName} must be an object, not ${describeType(value)}`);
    for (const key of Object.keys(value)) checkText(field.localName, key);
    items = Object.values(value);
  }
  for (const item of items) {
    if (field.message) checkFields(field.message, item);
    else if (field.scalar === ScalarType.STRING) checkText(field.localName, item);
    else if (field.scalar === ScalarType.BYTES && !isUint8Array(item) && !Array.isArray(item))
      throw new TypeError(`${field.localName} must be a Uint8Array, not ${describeType(item)}`);
  }
}

/** Protobuf would send "[object Object]" for every object, and U+FFFD for every lone surrogate. */
function checkText(name: string, text: unknown): void {
  if (typeof text !== "string") throw new TypeError(`${name} must be a string, not ${describeType(text)}`);
  if (/\p{Surrogate}/u.test(text))
    throw new TypeError(`${name} has a lone surrogate, which UTF-8 cannot encode; cut text only between characters`);
}

/** Unlike `typeof`, this excludes an array, a Map, a Date, an AbortSignal and a promise that was not awaited. */
export function isRecord(value: unknown): value is Record<string, unknown> {
  return describeType(value) === "Object";
}

function describeType(value: unknown): string {
  return Object.prototype.toString.call(value).slice("[object ".length, -1);
}
