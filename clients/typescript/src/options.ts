// Rejects the input that JavaScript and protobuf would silently ignore: a misspelled `ttl` would make a key permanent.
import { type DescField, type DescMessage, isMessage } from "@bufbuild/protobuf";

/** Rejects every name but these. An option of another method is unknown too, because it would have no effect. */
export function checkOptions<T extends object>(options: T, ...known: (keyof T & string)[]): void {
  if (!isRecord(options))
    throw new TypeError(`the options must be an object, such as { ${known[0]}: ... }, not ${describeType(options)}`);
  for (const name of Object.keys(options))
    if (!(known as string[]).includes(name))
      throw new TypeError(`the option ${name} is unknown; the options are ${known.join(", ")}`);
}

/** Rejects an unknown field at any depth, and a value that protobuf would read as another list or as an empty message. */
export function checkFields(schema: DescMessage, given: unknown): void {
  if (isMessage(given, schema)) return;
  if (!isRecord(given)) throw new TypeError(`${schema.name} must be an object, not ${describeType(given)}`);
  for (const [name, value] of Object.entries(given)) {
    const member = schema.members.find(({ localName }) => localName === name);
    if (!member) {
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
    items = Object.values(value);
  }
  if (field.message) for (const item of items) checkFields(field.message, item);
}

/** Unlike `typeof`, this excludes an array, a Map, a Date, an AbortSignal and a promise that was not awaited. */
export function isRecord(value: unknown): value is Record<string, unknown> {
  return describeType(value) === "Object";
}

function describeType(value: unknown): string {
  return Object.prototype.toString.call(value).slice("[object ".length, -1);
}
