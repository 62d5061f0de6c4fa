package standalone_test

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"os"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/standalone"
)

// This example creates a key on one device, restores its backup on a second device, and signs there.
func Example() {
	ctx := context.Background()
	first, err := drivers.Open(ctx, "soft:?memory")
	check(err)
	defer first.Close()
	second, err := drivers.Open(ctx, "soft:?memory")
	check(err)
	defer second.Close()

	// Generate a DKEK in 3 of 5 shares. Each share is a []byte for one person to store.
	shares, err := standalone.GenerateShares(3, 5)
	check(err)

	// Any three shares reconstruct the DKEK. Load it into both devices.
	dkek, err := standalone.Reconstruct(shares[0], shares[2], shares[4])
	check(err)
	check(standalone.Provision(ctx, first, dkek))
	check(standalone.Provision(ctx, second, dkek))
	dkek.Wipe()

	// Create a key in slot 1 and back it up. The backup is a []byte, encrypted under the DKEK.
	key, err := first.Generate(ctx, 1, hsm.ECDSAP256, hsm.Attributes{Label: "release"})
	check(err)
	backup, err := first.Wrap(ctx, key.Slot, "")
	check(err)

	// Restore the key on the second device, and sign there.
	restored, err := second.Unwrap(ctx, 1, backup, hsm.Attributes{Label: "release", Type: key.Type})
	check(err)
	signer, err := standalone.NewSigner(ctx, second, restored)
	check(err)
	digest := sha256.Sum256([]byte("hello"))
	signature, err := signer.Sign(rand.Reader, digest[:], crypto.SHA256)
	check(err)

	fmt.Println("signed by the original key:", ecdsa.VerifyASN1(key.Public.(*ecdsa.PublicKey), digest[:], signature))
	// Output: signed by the original key: true
}

// A later run of the program logs in with the PIN, and needs no shares.
func Example_reopen() {
	ctx := context.Background()
	dir, err := os.MkdirTemp("", "device")
	check(err)
	defer os.RemoveAll(dir)

	// The first run provisions the device and creates a key.
	token, err := drivers.Open(ctx, "soft:"+dir)
	check(err)
	shares, err := standalone.GenerateShares(3, 5)
	check(err)
	dkek, err := standalone.Reconstruct(shares[:3]...)
	check(err)
	check(standalone.Provision(ctx, token, dkek))
	dkek.Wipe()
	_, err = token.Generate(ctx, 1, hsm.Ed25519, hsm.Attributes{Label: "release"})
	check(err)
	check(token.Close())

	// A later run finds the key in the device.
	token, err = drivers.Open(ctx, "soft:"+dir)
	check(err)
	defer token.Close()
	pin, err := token.PIN(ctx)
	check(err)
	defer pin.Wipe()
	check(token.Login(ctx, pin))
	keys, err := token.List(ctx)
	check(err)
	signer, err := standalone.NewSigner(ctx, token, keys[0])
	check(err)
	signature, err := signer.Sign(rand.Reader, []byte("hello"), crypto.Hash(0))
	check(err)

	fmt.Printf("%s made a signature of %d bytes\n", keys[0].Label, len(signature))
	// Output: release made a signature of 64 bytes
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
