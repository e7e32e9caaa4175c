// Type-checks a project, and derives runtime schemas from the parameter types of its functions.

// TypeScript 7 lacks this compiler API, so projects use version 6.
import ts from 'typescript';

/** Maximum number of distinct types. A recursive generic type can expand without end. */
const MAX_TYPES = 10_000;
const { TypeFlags, SymbolFlags } = ts;
const UNTYPED = TypeFlags.Any | TypeFlags.Unknown;
const ABSENT = TypeFlags.Undefined | TypeFlags.Void;

const alternatives = (type) => (type.isUnion() ? type.types : [type]);

function typeCheck(entry) {
  const { config, error } = ts.readConfigFile('tsconfig.json', ts.sys.readFile);
  const { options, fileNames, errors } = ts.parseJsonConfigFileContent(config, ts.sys, '.');
  // Without this option, null and undefined would be missing from the types.
  options.strictNullChecks = true;
  const host = ts.createCompilerHost(options);
  host.jsDocParsingMode = ts.JSDocParsingMode.ParseForTypeErrors;
  const program = ts.createProgram([entry, ...fileNames], options, host);
  const diagnostics = error ? [error] : [...errors, ...ts.getPreEmitDiagnostics(program)];
  if (diagnostics.length > 0) {
    throw new Error(ts.formatDiagnostics(diagnostics, host).trim());
  }
  return program;
}

/** Generates the source code of schemas. Each is a variable, so that types can be recursive. */
class SchemaWriter {
  #names = new Map();
  #definitions = [];

  constructor(checker, allowsUnknownFields) {
    this.checker = checker;
    this.allowsUnknownFields = allowsUnknownFields;
  }

  /** Returns an expression that evaluates to the schema of `type`. */
  expression(type, path) {
    const present = alternatives(type).filter(({ flags }) => !(flags & ABSENT));
    if (present.length === 1 && present[0].symbol?.name === 'Uint8Array') return "[{ kind: 'bytes' }]";
    const root = this.#schema(type, path);
    const variables = [...this.#names.values()].map((name) => `${name} = []`);
    return `(() => { const ${variables}; ${this.#definitions.join('')} return ${root}; })()`;
  }

  #schema(type, path) {
    if (!this.#names.has(type)) {
      if (this.#names.size === MAX_TYPES) throw new Error(`${path}: the type is too complex`);
      const name = `schema${this.#names.size}`;
      this.#names.set(type, name);
      const present = alternatives(type).filter(({ flags }) => !(flags & (ABSENT | TypeFlags.Never)));
      const code = present.map((alternative) => this.#alternative(alternative, path));
      this.#definitions.push(`${name}.push(${code});`);
    }
    return this.#names.get(type);
  }

  #alternative(type, path) {
    const { checker } = this;
    const name = checker.typeToString(type);
    const anyJson = () => this.#schema(checker.getAnyType(), path);
    if (type.flags & UNTYPED) {
      return `...['null', 'boolean', 'number', 'bigint', 'string'].map((kind) => ({ kind, isUntyped: true })),
        { kind: 'array', element: ${anyJson()} },
        { kind: 'object', fields: { __proto__: null }, required: [], rest: ${anyJson()} }`;
    }
    if (type.flags & TypeFlags.BooleanLiteral) return `{ kind: 'boolean', literal: ${name} }`;
    if (type.isStringLiteral() || type.isNumberLiteral()) {
      return JSON.stringify({ kind: typeof type.value, literal: type.value });
    }
    if (['null', 'number', 'bigint', 'string'].includes(name)) return `{ kind: '${name}' }`;

    const elements = () =>
      checker.getTypeArguments(type).map((element) => this.#schema(element, `${path}[]`));
    const isSet = ['Set', 'ReadonlySet'].includes(type.symbol?.name);
    if (isSet || checker.isArrayType(type)) {
      return `{ kind: 'array', element: ${elements()[0]}, isSet: ${isSet} }`;
    }
    if (checker.isTupleType(type) && !(type.target.combinedFlags & ts.ElementFlags.NonRequired)) {
      return `{ kind: 'array', tuple: [${elements()}] }`;
    }

    const properties = type.getProperties();
    const hasMethods = properties.some(({ flags }) => flags & SymbolFlags.Method);
    const isObject = type.flags & (TypeFlags.Object | TypeFlags.Intersection);
    if (!isObject || hasMethods || type.getCallSignatures().length > 0) {
      throw new Error(
        `${path} has the unsupported type ${name}; use string, number, bigint, boolean, null, ` +
          'literals, unions, arrays, fixed-length tuples, Set, Record, plain objects or unknown, ' +
          'or Uint8Array for a whole value',
      );
    }
    const fields = properties.map((property) => {
      const schema = this.#schema(checker.getTypeOfSymbol(property), `${path}.${property.name}`);
      return `[${JSON.stringify(property.name)}]: ${schema}`;
    });
    const required = properties
      .filter((property) => !(property.flags & SymbolFlags.Optional))
      .filter((property) => !hasFlag(checker.getTypeOfSymbol(property), ABSENT))
      .map((property) => property.name);
    const [index] = checker.getIndexInfosOfType(type);
    const unknownFields = this.allowsUnknownFields ? anyJson() : undefined;
    const rest = index ? this.#schema(index.type, `${path}[]`) : unknownFields;
    return `{ kind: 'object', fields: { __proto__: null, ${fields} },
      required: ${JSON.stringify(required)}, rest: ${rest} }`;
  }
}

const hasFlag = (type, flag) => alternatives(type).some(({ flags }) => flags & flag);

/**
 * Returns the schemas of the values that each function receives, as lists of expressions.
 * A function that `entry` does not export is undefined. Throws if the project has type errors.
 */
export function deriveSchemas(entry) {
  const program = typeCheck(entry);
  const checker = program.getTypeChecker();
  const module = checker.getSymbolAtLocation(program.getSourceFile(entry));
  const exportType = (name) => {
    const symbol = module && checker.tryGetMemberInModuleExports(name, module);
    return symbol && checker.getTypeOfSymbol(symbol);
  };
  const functions = ['merge', 'fold', 'equal', 'validate', 'configure'];
  const [merge, fold, equal, validate, configure] = functions.map(
    (name) => exportType(name)?.getCallSignatures()[0],
  );
  const ensure = (condition, message) => {
    if (!condition) throw new Error(`${entry}: ${message}`);
  };
  const schemaOf = (parameter, allowsUnknownFields, type = checker.getTypeOfSymbol(parameter)) =>
    new SchemaWriter(checker, allowsUnknownFields).expression(type, `${entry}: ${parameter.name}`);

  ensure(merge || fold || validate, 'export a function named merge, fold or validate');
  ensure(!merge || !fold, 'export either merge or fold');
  const schemas = {};
  if (merge) {
    ensure(merge.parameters.length >= 2, 'merge must take two values');
    ensure(merge.getReturnType().symbol?.name !== 'Promise', 'merge cannot be async');
    // A merge would silently drop a field that its type does not declare.
    schemas.merge = [schemaOf(merge.parameters[0], false)];
  }
  if (fold) {
    const [siblings] = fold.parameters;
    const sibling = siblings && checker.getTypeOfSymbol(siblings).getNumberIndexType();
    const value = sibling?.getProperty('value');
    ensure(value, 'fold must take an array of kinfold.Sibling<YourValue>');
    ensure(fold.getReturnType().symbol?.name !== 'Promise', 'fold cannot be async');
    schemas.merge = [schemaOf(siblings, false, checker.getTypeOfSymbol(value))];
  }
  const memory = exportType('memoryMiB');
  if (memory) {
    ensure(memory.flags & TypeFlags.NumberLike, 'memoryMiB must be a number');
    schemas.memoryMiB = [];
  }
  if (schemas.merge && equal) {
    const returnsBoolean = equal.getReturnType().flags & (TypeFlags.BooleanLike | UNTYPED);
    ensure(returnsBoolean, 'equal must return a boolean');
    schemas.equal = schemas.merge;
  }
  if (schemas.merge && configure?.parameters.length === 1) {
    schemas.configure = [schemaOf(configure.parameters[0], false)];
  }
  if (validate) {
    const resultFlags = TypeFlags.StringLike | TypeFlags.Never | ABSENT | UNTYPED;
    ensure(
      alternatives(validate.getReturnType()).every(({ flags }) => flags & resultFlags),
      'validate must return a string to reject the write, or undefined to accept it',
    );
    schemas.validate = validate.parameters.slice(0, 2).map((parameter, position) => {
      const cause = position === 0 ? 'a delete has no new value' : 'a new item has no old value';
      ensure(
        hasFlag(checker.getTypeOfSymbol(parameter), ABSENT | UNTYPED),
        `the type of ${parameter.name} must include undefined, because ${cause}`,
      );
      return schemaOf(parameter, true);
    });
  }
  return schemas;
}
