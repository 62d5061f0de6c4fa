package hsm_test

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/sha256"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/standalone"
)

// This example gives a new software device a DKEK, creates a key in slot 1, and signs with it.
func Example() {
	ctx := context.Background()
	check := func(err error) {
		if err != nil {
			panic(err)
		}
	}

	token, err := drivers.Open(ctx, "soft:?memory")
	check(err)
	defer token.Close()
	shares, err := standalone.GenerateShares(3, 5)
	check(err)
	dkek, err := standalone.Reconstruct(shares[:3]...)
	check(err)
	check(standalone.Provision(ctx, token, dkek))
	dkek.Wipe()

	key, err := token.Generate(ctx, 1, hsm.ECDSAP256, hsm.Attributes{Label: "tables"})
	check(err)
	digest := sha256.Sum256([]byte("hello"))
	signature, err := token.Sign(ctx, key.Slot, digest[:], hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256})
	check(err)
	fmt.Println(ecdsa.VerifyASN1(key.Public.(*ecdsa.PublicKey), digest[:], signature))
	// Output: true
}
