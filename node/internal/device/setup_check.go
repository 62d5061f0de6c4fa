package device

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// CheckReadyForSetup checks that the device could be provisioned. It is for a node that is not yet in
// a cluster. The device must respond and support at least one key type.
//
// Normally the device will be initialised, which erases it. It must then be empty, and the PINs for
// initialising it must be available. The exception is an adoption, in which the cluster takes over the
// keys that are already in the device.
//
// CheckReadyForSetup does not change the contents of the device.
func (d *Device) CheckReadyForSetup(ctx context.Context) error {
	info, err := d.Info(ctx)
	if err != nil {
		return fmt.Errorf("the node's device does not respond: %w", err)
	}
	if len(d.Capabilities().Types) == 0 {
		return d.CannotGenerateError()
	}

	// A stored inventory (a list of the existing keys) of this device means that the cluster will adopt
	// those keys. The device will then not be initialised, so the remaining checks do not apply.
	inventory, err := d.ReadInventory()
	if err != nil {
		return err
	}
	if inventory != nil && inventory.Serial == info.Serial {
		return nil
	}

	err = d.CheckInitPINs(ctx)
	if pinErr, ok := errors.AsType[*UnusablePINError](err); ok {
		return fmt.Errorf("device %s cannot be initialised: %w: %s", info.Serial, pinErr, pinErr.Hint())
	}
	if err != nil {
		return err
	}

	// CheckSafeToErase may need the replicated state, for example to find out whether the objects in
	// the device have a backup. There is no state yet, so it then fails with ErrNoCluster. Any other
	// result, including nil, is final. After ErrNoCluster, the device is acceptable only if it is empty.
	if err := d.CheckSafeToErase(ctx); !errors.Is(err, local.ErrNoCluster) {
		return err
	}
	objects, err := d.listContents(ctx, info)
	if len(objects) > 0 {
		return cause.SetupDeviceInUse.New("device %s already contains %s",
			info.Serial, words.Count(len(objects), "object"))
	}
	return err
}
