// Package devicecmd is nodectl device.
package devicecmd

import (
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
)

// Command returns nodectl device.
func Command(a *cli.App, machine *localdevice.Surroundings) *cobra.Command {
	here := localdevice.SurroundingsOf(a, machine)
	return cli.Noun("device", "inspect, provision and wipe the nodes' HSMs",
		deviceList(a, here),
		deviceInfo(a),
		deviceSpeed(a),
		deviceReplace(a),
		a.Guarded(deviceWipe(a)),
		deviceRetire(a),
		deviceReseal(a),
		localdevice.DevicePIN(a),
		deviceEnter(a),
		deviceAside(a),
		localdevice.DeviceInit(a),
		deviceMechanisms(a),
		deviceObjects(a),
		localdevice.DeviceEnroll(a),
		localdevice.DeviceDoctor(a, here),
		localdevice.DeviceEmulate(a),
	)
}
