// NAME: rules for accounts. Replace them with the rules for your own data.
//
// kinfold rejects a value that does not match its parameter's type. Undeclared fields are allowed.

/** @typedef {{ balance: number }} Account */

/**
 * Returns a message to reject the write, or undefined to accept it. Do not throw to reject a write:
 * an exception counts as a failure of the module.
 *
 * `newValue` is undefined for a delete. `oldValue` is undefined for a new item, and always in
 * eventual tables. Its type is unknown, so that clients can repair items that predate these rules.
 * `ttlSeconds` is set if the new value expires. Expiry deletes an item without calling `validate`.
 *
 * @param {Account} [newValue]
 * @param {unknown} [oldValue]
 * @param {kinfold.Item} [item]
 * @param {number} [ttlSeconds]
 */
export function validate(newValue, oldValue, item, ttlSeconds) {
  if (newValue && newValue.balance < 0) {
    return 'the balance cannot go below zero';
  }
  if (newValue && newValue.balance !== 0 && ttlSeconds !== undefined) {
    return `an account that holds ${newValue.balance} cannot expire`;
  }
  const oldBalance = /** @type {Partial<Account> | null} */ (oldValue)?.balance ?? 0;
  if (!newValue && oldBalance !== 0) {
    return `the account still holds ${oldBalance}`;
  }
}
