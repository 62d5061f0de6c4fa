// Package devicecmd implements nodectl device, whose subcommands inspect, benchmark, provision and wipe devices.
// A device is a node's HSM: a card, a PKCS #11 token or a software device.
//
// Start with [Command], which lists the subcommands. Some send requests to a node. Others use package localdevice to
// open a device on this machine directly.
package devicecmd

import (
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/sealcmd"
)

// Command returns the command "nodectl device". If machine is nil, the subcommands inspect the real host.
func Command(a *cli.App, machine *localdevice.HostEnv) *cobra.Command {
	host := localdevice.HostEnvOrDefault(a, machine)
	return cli.GroupCommand("device", "inspect, provision and wipe the nodes' HSMs",
		deviceList(a, host),
		deviceInfo(a),
		deviceSpeed(a),
		deviceReplace(a),
		a.WithDualControl(deviceWipe(a)),
		deviceRetire(a),
		sealcmd.ResealCommand(a),
		localdevice.PINCommand(a),
		deviceEnter(a),
		deviceQuarantine(a),
		localdevice.InitCommand(a),
		deviceMechanisms(a),
		deviceObjects(a),
		localdevice.EnrollCommand(a, host),
		localdevice.DoctorCommand(a, host),
		localdevice.EmulateCommand(a),
	)
}
