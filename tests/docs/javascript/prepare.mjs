// Writes the schemas that the build derives from edge_cases.js, so that its assertions can use them.

import { writeFileSync } from 'node:fs';

import { deriveSchemas } from '../kinfold/types.mjs';

const { merge, validate } = deriveSchemas('src/index.js');
writeFileSync('src/schemas.js', `export default { merge: [${merge}], validate: [${validate}] };`);
