package enrol

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// ProbeRewrap tests whether keys that device generated still work in it after the host has rewrapped them under
// another DKEK, as happens in a rekey.
//
// provision must erase the device, load the given DKEK and log in. It is called twice, with random DKEKs. On success,
// the device is left with the second one.
func ProbeRewrap(
	ctx context.Context, device hsm.Device, types []hsm.KeyType, provision func(dkek *hsm.Secret) error,
) error {
	// There are two rounds, each with its own DKEK. A probe carries one test key, in wrapped form, from the first
	// round to the second.
	const oldDKEK, newDKEK = 0, 1
	probes := make([]probe, len(types))
	var keys [2]*keyblob.Keys // indexed by round
	for round := range keys {
		dkek := secret.Random(keyblob.DKEKSize)
		defer dkek.Wipe()
		var err error
		if keys[round], err = keyblob.NewKeys(dkek); err != nil {
			return err
		}
		defer keys[round].Wipe()
		if err := provision(dkek); err != nil {
			return fmt.Errorf("enrol: %w", err)
		}

		// The first round generates and wraps the keys. The second rewraps and restores them.
		for i := range probes {
			p := &probes[i]
			p.device, p.slot, p.keyType = device, 1, types[i]
			steps := []func(context.Context) error{p.generate, p.use, p.wrap, p.remove}
			if round == newDKEK {
				rewrap := func(context.Context) (err error) {
					p.blob, err = keyblob.Rewrap(keys[oldDKEK], keys[newDKEK], p.blob)
					return err
				}
				steps = []func(context.Context) error{rewrap, p.unwrap, p.use, p.remove}
			}
			for _, step := range steps {
				if err := step(ctx); err != nil {
					return fmt.Errorf("enrol: %s: %w", p.keyType, err)
				}
			}
		}
	}
	return nil
}
