package device

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// CheckReadyForSetup returns what would keep the device of a node that is in no cluster from being provisioned.
// It changes nothing.
func (d *Device) CheckReadyForSetup(ctx context.Context) error {
	info, err := d.Info(ctx)
	if err != nil {
		return fmt.Errorf("its device does not answer: %w", err)
	}
	if len(d.Capabilities().Types) == 0 {
		return d.CannotGenerateError()
	}
	if card, err := d.ReadInventory(); err != nil || card != nil && card.Serial == info.Serial {
		return err // it is not initialised
	}
	err = d.CheckInitPINs(ctx)
	if unfit, ok := errors.AsType[*UnusablePINError](err); ok {
		return fmt.Errorf("device %s cannot be initialised: %w: %s", info.Serial, unfit, unfit.Hint())
	} else if err != nil {
		return err
	}
	// Only a cluster's state could show that the objects on a device have a backup.
	if err := d.CheckSafeToErase(ctx); !errors.Is(err, local.ErrNoCluster) {
		return err
	}
	objects, err := d.listContents(ctx, info)
	if len(objects) > 0 {
		return fmt.Errorf("device %s is in use, with %s: take a blank one, or keep its keys with node setup --adopt",
			info.Serial, words.Count(len(objects), "object"))
	}
	return err
}
