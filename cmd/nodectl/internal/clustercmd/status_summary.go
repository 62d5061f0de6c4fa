package clustercmd

import (
	"cmp"
	"fmt"
	"io"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// urgentTopics are the topics of the warnings that explain an outage or put keys at risk, worst first.
var urgentTopics = []api.Topic{
	api.TopicStopped, api.TopicSecondCluster, api.TopicRebuild, api.TopicRestored, api.TopicLeader, api.TopicQuorum,
	api.TopicLost, api.TopicAddress, api.TopicAudit, api.TopicSealed, api.TopicUnready, api.TopicReach,
	api.TopicDevice, api.TopicDisk, api.TopicRestart, api.TopicRekey, api.TopicFormerDevice,
	api.TopicDeletedInUse,
}

// problem is a warning of the status, with its remedy.
type problem struct {
	text, fix string
	rank      int // the index of its topic in urgentTopics, or the length of that list
}

func (p problem) isUrgent() bool { return p.rank < len(urgentTopics) }

// listProblems returns the cluster's problems, worst first. onlyCopies is the result of onlyCopyWarnings.
func listProblems(st api.Status, onlyCopies []string) []problem {
	var problems []problem
	for _, text := range onlyCopies {
		problems = append(problems, problem{text: text})
	}
	for _, m := range st.Members {
		if st.CommandVersion < fsm.MinLiveVersion && m.ReadsTo < fsm.MinLiveVersion {
			problems = append(problems, problem{
				text: fmt.Sprintf("%s is down or outdated, and keeps the cluster at command version %d: "+
					"changes that require version %d are refused", m.Name, st.CommandVersion, fsm.MinLiveVersion),
				fix: outdatedMemberFix(m.Name), rank: len(urgentTopics),
			})
		}
	}
	for i, text := range st.Warnings {
		p := problem{text: text, rank: len(urgentTopics)}
		if len(st.Topics) == len(st.Warnings) {
			p.text = describe.Warning(st.Topics[i], text)
			p.fix = cmp.Or(warningFix(&st, st.Topics[i], text), sealSecretFix(st.WarningCauses[text]))
			if rank := slices.Index(urgentTopics, st.Topics[i]); rank >= 0 {
				p.rank = rank
			}
		}
		problems = append(problems, p)
	}
	for _, row := range st.Protections {
		if row.Recommendation != "" {
			problems = append(problems, problem{text: row.Recommendation, rank: len(urgentTopics)})
		}
	}
	slices.SortStableFunc(problems, func(x, y problem) int { return x.rank - y.rank })
	return problems
}

func printProblems(w io.Writer, problems []problem) {
	for i, p := range problems {
		cli.Row(w, "warning", usage.ResolveManualPaths(p.text))
		sharesNextFix := i+1 < len(problems) && problems[i+1].fix == p.fix
		if p.fix != "" && !sharesNextFix {
			cli.Row(w, "  fix", usage.ResolveManualPaths(p.fix))
		}
	}
	if len(problems) > 0 {
		fmt.Fprintln(w)
	}
}
