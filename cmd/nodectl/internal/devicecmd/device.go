// Package devicecmd implements nodectl device, whose subcommands inspect, benchmark, initialise, enrol, provision and
// wipe devices. A device is a node's HSM: a "card" (a SmartCard-HSM), a "token" (a PKCS #11 token) or a software
// device. The type hsm.Token, however, is an open device of any kind.
//
// Start with [Command], which lists the subcommands. Some send requests to a node. Others, such as init, enroll, doctor
// and pin, open a device on this machine directly with [Local.Open].
//
// A device blocks its PIN or its SO-PIN (security officer's PIN) after a few wrong tries. [Local] therefore records
// rejected PINs on disk, and requires --again to send one a second time. A login that would use the last try requires
// --last-try.
package devicecmd

import (
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/sealcmd"
)

// Command returns the command "nodectl device". If machine is nil, the subcommands inspect the real host.
func Command(a *cli.App, machine *HostEnv) *cobra.Command {
	host := HostEnvOrDefault(a, machine)
	return cli.GroupCommand("device", "inspect, provision and wipe the nodes' HSMs",
		deviceList(a, host),
		deviceInfo(a),
		deviceSpeed(a),
		deviceReplace(a),
		a.WithDualControl(deviceWipe(a)),
		deviceRetire(a),
		sealcmd.ResealCommand(a),
		devicePIN(a),
		deviceEnter(a),
		deviceQuarantine(a),
		deviceInit(a),
		deviceMechanisms(a),
		deviceObjects(a),
		deviceEnroll(a, host),
		deviceDoctor(a, host),
		deviceEmulate(a),
	)
}
