// Package devicecmd is nodectl device.
package devicecmd

import (
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
)

// Command returns nodectl device.
func Command(a *cli.App, machine *localdevice.HostEnv) *cobra.Command {
	host := localdevice.HostEnvOrDefault(a, machine)
	return cli.GroupCommand("device", "inspect, provision and wipe the nodes' HSMs",
		deviceList(a, host),
		deviceInfo(a),
		deviceSpeed(a),
		deviceReplace(a),
		a.WithDualControl(deviceWipe(a)),
		deviceRetire(a),
		deviceReseal(a),
		localdevice.PINCommand(a),
		deviceEnter(a),
		deviceQuarantine(a),
		localdevice.InitCommand(a),
		deviceMechanisms(a),
		deviceObjects(a),
		localdevice.EnrollCommand(a),
		localdevice.DoctorCommand(a, host),
		localdevice.EmulateCommand(a),
	)
}
