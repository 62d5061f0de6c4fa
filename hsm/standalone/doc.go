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
// Store each backup, with the key's type and public key, before you use the key. With a software device in a file, also
// call Sync or Close, or a crash can lose the new key. Cards and PKCS #11 tokens cannot read each other's backups. A
// software device reads both formats, and writes one for a token if you pass [hsm.BlobPKCS11] to Wrap.
//
// For a card or token, build with -tags pkcs11, and add pin-source and so-pin-source to the device's URI. A card
// generates no keys unless its URI also has enrolment=FILE, with a file from nodectl device enroll --blank. To avoid
// hundreds of dependencies, replace the module github.com/hashicorp/vault with this repository's dkek/vault.
//
// Build the program with GOEXPERIMENT=runtimesecret, or temporary copies of secrets stay in its memory.
//
// This protects less than a cluster does. The whole DKEK passes through the program's memory, the shares are not
// encrypted and cannot be revoked, and a key has no second copy until the program has stored its backup. There are no
// approvals, permissions or audit records. If all devices are lost and too few shares remain, the backups are
// unreadable.
package standalone
