// NAME: rules for accounts. Replace them with the rules for your own data.
//
// kinfold rejects a value that does not match its parameter's type. Undeclared fields are allowed.

type Account = { balance: number };

/**
 * Returns a message to reject the write, or undefined to accept it. Do not throw to reject a write:
 * an exception counts as a failure of the module.
 *
 * `newValue` is undefined for a delete. `oldValue` is undefined for a new item, and always in
 * eventual tables. Its type is unknown, so that clients can repair items that predate these rules.
 * `ttlSeconds` is set if the new value expires. Expiry deletes an item without calling `validate`.
 */
export function validate(
  newValue?: Account,
  oldValue?: unknown,
  item?: kinfold.Item,
  ttlSeconds?: number,
): string | undefined {
  if (newValue && newValue.balance < 0) {
    return 'the balance cannot go below zero';
  }
  if (newValue && newValue.balance !== 0 && ttlSeconds !== undefined) {
    return `an account that holds ${newValue.balance} cannot expire`;
  }
  const oldBalance = (oldValue as Partial<Account> | null)?.balance ?? 0;
  if (!newValue && oldBalance !== 0) {
    return `the account still holds ${oldBalance}`;
  }
}
