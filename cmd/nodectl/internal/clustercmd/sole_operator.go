package clustercmd

import (
	"fmt"
	"io"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/causes"
)

// soleOperatorTolerance describes the losses that the cluster of somebody who works alone survives, and those that it
// does not. It takes the place of the warnings that the nodes omit for such a cluster.
func soleOperatorTolerance(st api.Status) (survives, risks []string) {
	if st.CanLose.Nodes > 0 {
		survives = append(survives, fmt.Sprintf("the loss of %d of %d nodes", st.CanLose.Nodes, len(st.Members)))
	} else if st.DKEK.SoleShare == api.SoleShareWithheld {
		survives = append(survives, "a dead device, which you can replace with your escrow file")
	} else if st.Restore.Possible {
		survives = append(survives, "a dead device, which you can replace without the escrow")
	}
	machines := "every machine"
	if len(st.Members) == 1 {
		machines = "the machine"
		risks = append(risks, "no key works while the machine or its device is down")
	}
	survives = append(survives, "the loss of "+machines+" or of your operator key, by a repair")
	risks = append(risks, "a repair needs your escrow file, your escrow key and a backup, "+
		"and loses every change since that backup")
	if slices.ContainsFunc(st.Devices, func(d api.Device) bool { return causes.IsInherentWeakness(d.Weakness) }) {
		risks = append(risks, "anyone with a card and its PIN can extract every key")
	}
	return survives, risks
}

func printSoleOperatorTolerance(w io.Writer, st api.Status) {
	survives, risks := soleOperatorTolerance(st)
	for _, text := range survives {
		cli.Row(w, "survives", text)
	}
	for _, text := range risks {
		cli.Row(w, "risk", text)
	}
}
