package clustercmd

import (
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// printFindings writes a table of findings, each followed by its remedy.
func printFindings(w io.Writer, causes []Cause) {
	cli.Header(w, "VERDICT", "NODE", "CHECK", "FOUND")
	for _, c := range causes {
		cli.Row(w, c.Verdict, c.Node, c.Check, describe.Warning(api.Topic(c.Check), c.What))
		printFix(w, c.Fix)
	}
}

// conditionalClause matches the start of advice that applies only in some cases.
var conditionalClause = regexp.MustCompile(`([;.]) ((?i:if|only if) )`)

// printFix writes a remedy, which begins with the advice for the most likely case. Unless the output is wide, the
// advice for each other case starts a new line, so that the first stands out.
func printFix(w io.Writer, fix string) {
	fix = usage.ResolveManualPaths(fix)
	if cli.IsBrief(w) {
		label := "  fix: "
		for line := range strings.Lines(conditionalClause.ReplaceAllString(api.OneLine(fix), "$1\n$2")) {
			cli.Remark(w, label, strings.TrimSpace(line))
			label = "     - "
		}
	} else if fix != "" {
		cli.Remark(w, "  fix: ", fix)
	}
}

// printGrouped writes what is broken, then its likely consequences, and then the other findings. While something is
// broken, it only counts the weaknesses of the configuration, which would otherwise push the fault off the screen.
func printGrouped(w io.Writer, causes []Cause) {
	if !slices.ContainsFunc(causes, Cause.isBroken) {
		printFindings(w, causes)
		return
	}
	var faults, consequences, others []Cause
	weaknesses := 0
	for _, c := range causes {
		switch {
		case slices.ContainsFunc(causes, c.followsFrom):
			consequences = append(consequences, c)
		case c.isBroken() || c.Check == safety.ProtectionLabel(api.ProtectionPlans): // a stopped plan stays first
			faults = append(faults, c)
		case c.Check == string(api.TopicWeakness):
			weaknesses++
		default:
			others = append(others, c)
		}
	}

	printFindings(w, faults)
	if len(consequences) > 0 {
		fmt.Fprintln(w)
		fmt.Fprintln(w, "Likely consequences:")
		for _, c := range consequences {
			cli.Row(w, "  "+string(c.Verdict), c.What)
			if c.isBroken() { // its remedy may include precautions, such as not to wipe a device
				printFix(w, c.Fix)
			}
		}
	}
	if len(others) > 0 {
		fmt.Fprintln(w)
		fmt.Fprintln(w, "Other findings:")
		printFindings(w, others)
	}
	if weaknesses > 0 {
		fmt.Fprintln(w)
		fmt.Fprintf(w, "-o wide also shows %s of the configuration\n", words.Count(weaknesses, "weakness", "weaknesses"))
	}
}

func (c Cause) isBroken() bool { return c.Verdict == devicecmd.VerdictBroken }

// followsFrom reports whether c is a finding about the whole cluster that fault, on one node, typically causes.
func (c Cause) followsFrom(fault Cause) bool {
	if !fault.isBroken() || fault.Node == noNode || c.Node != noNode {
		return false
	}
	nodeIsMissing := fault.Check == "node" || fault.Check == "sealed" || fault.Check == "network"
	switch c.Check {
	case string(api.TopicCopies), safety.ProtectionLabel(api.ProtectionKeyDevices):
		return nodeIsMissing || fault.Check == "device"
	case "margin", "shares":
		return nodeIsMissing
	case safety.ProtectionLabel(api.ProtectionRequiredSinks), safety.ProtectionLabel(api.ProtectionTransitPort),
		safety.ProtectionLabel(api.ProtectionScratchDevices):
		return nodeIsMissing && c.Verdict == devicecmd.VerdictUnchecked // the node's settings are unknown
	}
	return false
}
