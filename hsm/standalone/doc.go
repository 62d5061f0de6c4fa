// Package standalone sets up devices that can restore each other's keys, without a cluster. It is for programs that
// use an HSM directly, and store the backups of their keys themselves. Its API is stable.
//
// A device exports a key only in wrapped form, encrypted under its DKEK (device key encryption key). Another device
// with the same DKEK can restore the key. People hold the DKEK in Shamir shares, such as 3 of 5. The example shows
// all the steps:
//
//  1. [GenerateShares] generates a DKEK and returns its shares.
//  2. [Reconstruct] recovers the DKEK from a threshold of them.
//  3. [Provision] loads it into a device, which drivers.Open has opened.
//  4. The method Generate of [hsm.Device] creates a key.
//  5. Its method Wrap backs the key up.
//  6. Its method Unwrap restores the key on a second device that was provisioned with the same DKEK.
//  7. [NewSigner] returns the key as a [crypto.Signer].
//
// A device retains its DKEK and its keys, so later runs of the program only log in, and need no shares.
//
// This protects less than a cluster does. The whole DKEK passes through the program's memory, the shares are not
// encrypted, and a key has no second copy until the program has stored its backup. There are no approvals, permissions
// or audit records. See docs/integration/standalone.md.
package standalone
