package clustercmd

import (
	"cmp"
	"fmt"
	"io"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/dkekcmd"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

// printBriefStatus is like printStatus, but shows the details of a subject only if that subject needs attention.
func printBriefStatus(w io.Writer, st api.Status) {
	cli.Row(w, "cluster", st.Cluster.ID+" "+st.Cluster.Name)
	if canRaiseVersion(st) {
		cli.Row(w, "command version", describeCommandVersion(st))
		printAvailableUpgrade(w, st)
	}
	if k := st.Keys; k.Pending+k.Short+k.OneHome+k.Older > 0 {
		cli.Row(w, "keys", describeKeys(st))
	}
	switch escrow := st.DKEK.Escrow; {
	case dkekNeedsAttention(st.DKEK):
		dkekcmd.PrintDKEK(w, st.DKEK)
	case escrow == nil:
		cli.Row(w, "escrow", "none known")
	default:
		cli.Row(w, "escrow", safety.DescribeHolders(escrow.Threshold, escrow.People))
	}
	if safety.WorksAlone(&st) {
		printSoleOperatorTolerance(w, st)
	} else {
		cli.Row(w, "can still be lost", describeTolerance(st))
	}
	if !st.Restore.Possible {
		printRestore(w, st)
	}
	printBackups(w, st)
	printOpenCeremonies(w, st)
	printUnknownProtections(w, st)

	fmt.Fprintln(w)
	printMembersWithDevices(w, st)
	if slices.ContainsFunc(st.Devices, func(d api.Device) bool { return deviceNeedsAttention(d, st.DKEK) }) {
		fmt.Fprintln(w)
		devicecmd.PrintDevices(w, st.Devices)
	}
	fmt.Fprintln(w, "-o wide shows everything")
}

// dkekNeedsAttention reports whether the DKEK is missing or being changed, or a holder has no good, current share.
func dkekNeedsAttention(d api.DKEK) bool {
	isChanging := d.Unproven != 0 || d.ReshareDue != "" || (d.Rekey != nil && d.Rekey.Number > 0)
	return !d.Proven || isChanging || slices.ContainsFunc(d.Holders, func(h api.ShareHolder) bool {
		return h.Share == nil || !h.Share.OK || h.Share.Epoch != d.Epoch
	})
}

// deviceNeedsAttention reports whether a device does not hold the cluster's DKEK, or has failed to load keys.
func deviceNeedsAttention(d api.Device, dkek api.DKEK) bool {
	hasFailures := d.Restored != nil && d.Restored.Failed > 0
	return d.State != "ready" || d.KCV != dkek.KCV || hasFailures
}

// printMembersWithDevices writes one row for each member and its device.
func printMembersWithDevices(w io.Writer, st api.Status) {
	cli.Header(w, "NAME", "ADDRESS", "ROLE", "STATE", "DEVICE", "KEY VERSIONS")
	for _, m := range st.Members {
		role, state, device, versions := m.Suffrage, m.State, "", ""
		if m.Leader {
			role = "leader"
		}
		i := slices.IndexFunc(st.Devices, func(d api.Device) bool { return d.Node == m.ID })
		if !m.Reachable {
			state = "NO RESPONSE"
		} else if i >= 0 && !st.Devices[i].Silent {
			device, versions = st.Devices[i].State, devicecmd.FormatKeyCount(st.Devices[i])
		}
		cli.Row(w, m.Name, m.Address, role, state, cmp.Or(device, "unknown"), versions)
	}
}
