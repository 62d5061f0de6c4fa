//go:build !(pkcs11 && linux)

package devcmd

import (
	"context"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm/drivers"
)

func newDemoCards(context.Context, string) (demoDevices, error) {
	return nil, cli.WithHint("on Linux, run make build-hardware, or install the package keycustodian-hardware",
		drivers.ErrNoHardware)
}
