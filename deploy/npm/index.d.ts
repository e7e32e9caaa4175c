/** The path to the `kinfold` binary. */
export const program: string;
