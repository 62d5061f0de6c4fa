package nodecmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/system/machine"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
)

func nodeCommands(a *cli.App) *cobra.Command {
	var from, sshUser string
	c := &cobra.Command{
		Use: "commands --from FILE HOST[:PORT]...", Short: "print the node setup commands for a restore onto new machines",
		Long: `Prints one node setup command for each new machine, and changes nothing. The machines
replace the backup's nodes in order of name. Each command includes the operators,
verified against your cluster file, and the old node's schedules, ports and types of
audit sink. Only one node vouches for those settings, so review them.

If a node had a SmartCard-HSM, its command first prepares a blank card with device enroll
--blank, which writes the card's new SO-PIN to the USB stick at /media/usb. A restore
needs no scratch device, so prepare any spare afterwards, and then set drill-every.

A backup contains no paths, device URIs or addresses of other services, so the commands
have placeholders that begin with FILL-IN. They fail until you replace them. The
placeholders are already quoted, so add no quotes. If a command for a PKCS #11 token
cannot prompt, it also has a placeholder for the SO-PIN's source, such as file:PATH.

If a node had a Transit port, its command reads fullchain.pem and privkey.pem from the
current directory. You can append other flags.

A backup does not record the path of a node's seal secret. If the old nodes read it
from a file, add --seal-source file:PATH to each command. A warning names those nodes.`,
		Example: `  nodectl node commands --from backups --ssh root 10.0.0.1 10.0.0.2 10.0.0.3`,
		Args:    cobra.RangeArgs(1, fsm.MaxVoters),
		RunE: func(c *cobra.Command, args []string) error {
			if from == "" {
				return usage.Errorf("--from is required: specify the backup file, or a directory of backups")
			}
			var addresses []machineAddress
			for _, arg := range args {
				address, err := parseMachineAddress(arg)
				if err != nil {
					return err
				}
				addresses = append(addresses, address)
			}
			ctx, cancel := a.Context(c)
			defer cancel()
			return printSetupCommands(ctx, a, from, sshUser, addresses)
		},
	}
	c.Flags().StringVar(&from, "from", "", "the backup `FILE`, or a directory of backups")
	c.Flags().StringVar(&sshUser, "ssh", "", "print commands that log in to each machine as `USER`, usually root")
	return c
}

// printSetupCommands prints a node setup command for each address, using the backup at path or the newest backup in
// that directory. The addresses are paired with the backup's members in order of name. An address without a port gets
// the port of its member.
func printSetupCommands(ctx context.Context, a *cli.App, path, sshUser string, addresses []machineAddress) error {
	clusterFile, err := a.ReadClusterFile(ctx)
	if err != nil {
		return err
	}
	path, err = backupfile.SelectNewest(ctx, a, path,
		backupfile.Query{Cluster: clusterFile.Cluster.ID, SkipUnfinished: true})
	if err != nil {
		return err
	}
	backup, err := backupfile.Verify(ctx, a.StartProgress, path /* name in errors */, path)
	if err != nil {
		return err
	}
	operators, err := backupfile.ConfirmedOperators(backup, clusterFile)
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}

	byName := func(a, b *fsm.Member) int { return cmp.Compare(a.Name, b.Name) }
	members := slices.SortedFunc(backup.State.Members(), byName)
	if len(addresses) > len(members) {
		return usage.Errorf("too many addresses: the backup has only %s; add more machines afterwards",
			words.Count(len(members), "node"))
	}
	var commands []string
	var mayUseSealFile []string // the nodes that read their seal secret from a file, or from an unrecorded source
	used := map[string]bool{}
	for i, address := range addresses {
		if address.port == "" {
			_, address.port, _ = net.SplitHostPort(members[i].Addr)
		}
		if used[address.canonical()] {
			return usage.Errorf("address %.80q is specified twice: each node requires its own", address.canonical())
		}
		used[address.canonical()] = true
		settings := members[i].ValidSettings()
		if settings == nil || settings.SealSource == "" || settings.SealSource == "file" {
			mayUseSealFile = append(mayUseSealFile, members[i].Name)
		}
		if settings == nil {
			a.Infof("warning: the backup does not record the settings of %q: "+
				"add the flags for its audit sinks, ports and schedules", members[i].Name)
		}
		commands = append(commands,
			formatSetupCommand(members[i], backup.State.CommandVersion(), operators, address, sshUser))
	}
	a.Infof("review these commands before you run them, and replace any value that begins with %s; "+
		"add no quotes", placeholder)
	if mayUseSealFile != nil {
		a.Infof("warning: a backup does not record seal-source, only its kind, so a new node without a TPM will wait "+
			"for its seal secret after each start: add --seal-source file:PATH for %s, which may have read a file",
			api.OneLine(strings.Join(mayUseSealFile, ", ")))
	}
	return a.PrintResult(map[string][]string{"commands": commands}, func(io.Writer) {
		fmt.Fprintln(a.Out, strings.Join(commands, "\n")) // bypasses line wrapping
	})
}

// placeholder is the prefix of a value that the user must supply, because backups do not record it. node setup rejects
// a setting that contains it.
const placeholder = devicecmd.Placeholder

// stickDir is where the manual mounts a machine's USB stick.
const stickDir = "/media/usb"

// formatSetupCommand returns the shell command that prepares the machine at address to replace m. The host never comes
// from the backup: the command may send the TLS private key over SSH, and a forged backup must not be able to choose
// the recipient. commandVersion is that of the backup.
func formatSetupCommand(m *fsm.Member, commandVersion uint64, operators fsm.OperatorSet, address machineAddress,
	sshUser string) string {
	command := "nodectl node setup"
	addFlagIf := func(condition bool, flag string, value any) {
		if condition {
			command += " --" + flag + " " + quoteValue(api.OneLine(fmt.Sprint(value)))
		}
	}
	addFlag := func(flag string, value any) { addFlagIf(true, flag, value) }

	s := cmp.Or(m.ValidSettings(), &fsm.MemberSettings{})
	listenAddress := func(port uint16) string {
		host := address.host
		switch {
		case machine.IsLoopback(host): // no port is opened to the network
		case commandVersion < fsm.LoopbackPortsSince: // the backup does not show whether the port was open
			host = placeholder + "-HOST"
		case slices.Contains(s.LoopbackPorts, port):
			host = "127.0.0.1"
		}
		return net.JoinHostPort(host, fmt.Sprint(port))
	}
	hasCard := m.Device != nil && m.Device.Kind == devicecmd.SmartCardHSM
	hasToken := m.Device != nil && !hasCard && !devicekind.Named(m.Device.Kind).Software
	hasTerminal := sshUser == "" && s.TransitPort == 0 // with a Transit port, stdin carries the certificate
	// Base prevents a forged name from placing the file outside the stick.
	cardSOPIN := "file:" + stickDir + "/" + filepath.Base(m.Name) + ".so-pin"
	addFlag("name", m.Name)
	addFlag("listen", net.JoinHostPort(address.host, address.port))
	addFlag("seal-copy", stickDir)
	addFlagIf(hasCard, "so-pin-source", cardSOPIN)
	addFlagIf(hasToken, "device", placeholder+"-URI")
	addFlagIf(hasToken && !hasTerminal, "so-pin-source", placeholder+"-SOURCE")
	addFlagIf(s.ScratchInMemory, "scratch", settings.ScratchInMemory)
	addFlagIf(s.APIPort != 0, "api-listen", listenAddress(s.APIPort))
	addFlagIf(s.TransitPort != 0, "transit-listen", listenAddress(s.TransitPort))
	addFlagIf(s.HealthPort != 0, "health-listen", listenAddress(s.HealthPort))
	addFlagIf(s.JWKS, "jwks-hosts", placeholder+"-HOSTS")
	addFlagIf(len(s.RequiredSinks) > 0, "audit-required", sinkURLs(s.RequiredSinks, "audit.jsonl"))
	addFlagIf(len(s.BestEffortSinks) > 0, "audit-best-effort", sinkURLs(s.BestEffortSinks, "audit-best-effort.jsonl"))
	addFlagIf(s.AuditKeepSeconds > 0, "audit-keep", time.Duration(s.AuditKeepSeconds)*time.Second)
	addFlagIf(s.BackupEverySeconds > 0, "backup-every", time.Duration(s.BackupEverySeconds)*time.Second)
	addFlagIf(s.BackupKeep > 0, "backup-keep", s.BackupKeep)
	canDrill := !hasCard && !hasToken // hardware needs a scratch device, without which node setup rejects a schedule
	addFlagIf(s.DrillEverySeconds > 0 && canDrill, "drill-every", time.Duration(s.DrillEverySeconds)*time.Second)
	addFlag("approvals", operators.Approvals)
	for _, o := range operators.Operators {
		addFlag("operator-key", formatOperatorKey(o))
	}

	var enrol, pipe string
	if hasCard {
		enrol = formatEnrolCommand(cardSOPIN)
	}
	if s.TransitPort != 0 {
		pipe = "cat fullchain.pem privkey.pem | "
	}
	if sshUser == "" {
		command = enrol + pipe + command
	} else { // the remote shell parses the command a second time
		command = pipe + "ssh -- " + words.ShellQuote(sshUser+"@"+address.host) + " " + words.ShellQuote(enrol+command)
	}
	if s.TransitPort != 0 {
		command += " --api-cert-stdin"
	}
	return command
}

// formatEnrolCommand returns the shell code that prepares a machine's blank card, and writes its URI into the
// node's configuration. The code ends with &&, because node setup would otherwise fall back to a software device after
// a failure.
func formatEnrolCommand(soPINSource string) string {
	enrol := "nodectl device enroll --blank --config " + serviceConfig +
		" --so-pin-source " + quoteValue(api.OneLine(soPINSource))
	// If the script is repeated, a node that has already started holds its card open, and device enroll would fail.
	return "if ! test -S " + serviceSocket + "; then " + enrol + "; fi && "
}

// quoteValue quotes a flag's value for the shell. A value with a placeholder is always quoted, because the URI that
// replaces the placeholder may contain & or a semicolon.
func quoteValue(value string) string {
	quoted := words.ShellQuote(value)
	if quoted == value && strings.Contains(value, placeholder) {
		return "'" + value + "'"
	}
	return quoted
}

// sinkURLs returns a comma-separated list with an audit sink URL for each scheme. A backup records only the schemes,
// so local sinks use their default location, and remote sinks have a placeholder as their address.
func sinkURLs(schemes []string, fileName string) string {
	local := map[string]string{"file": "file:" + serviceLogs + "/" + fileName, "syslog": "syslog:"}
	var urls []string
	for _, scheme := range schemes {
		urls = append(urls, cmp.Or(local[scheme], scheme+"://"+placeholder+"-ADDRESS"))
	}
	return strings.Join(urls, ",")
}
