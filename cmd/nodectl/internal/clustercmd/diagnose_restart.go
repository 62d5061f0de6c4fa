package clustercmd

import (
	"context"
	"errors"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/node/api"
)

// findRestartProblems relays what the nodes found when they checked whether they would work after a restart. Each
// status includes the results of the members that its node reaches, so duplicates are omitted. A missing secret is
// only a warning, because it may be stored offline on purpose.
func (e *examination) findRestartProblems() {
	const check = string(api.TopicRestart)
	relayed := map[string]bool{}
	unchecked := map[string][]string{} // the names of the members, by what they did not check
	for _, member := range e.members {
		if !member.hasStatus() {
			continue
		}
		status := member.probe.status
		for i, text := range status.Warnings {
			if i >= len(status.Topics) || status.Topics[i] != api.TopicRestart || relayed[text] {
				continue
			}
			relayed[text] = true
			verdict := devicecmd.VerdictWarning
			if status.WarningCauses[text] == api.CauseFileDamaged {
				verdict = devicecmd.VerdictBroken
			}
			e.report(verdict, noNode, check, text, "")
		}
		if what := strings.Join(status.Node.Unchecked, "; "); what != "" {
			unchecked[what] = append(unchecked[what], member.Name)
		}
	}
	for _, what := range slices.Sorted(maps.Keys(unchecked)) {
		e.report(devicecmd.VerdictUnchecked, noNode, check,
			"a restart of "+strings.Join(unchecked[what], ", ")+" also depends on "+what, "")
	}
}

// maxSealedPorts is the number of ports that an honest node lists in [api.Member.SealedPorts].
const maxSealedPorts = 2

// detectSealed tells sealed members from stopped ones. Both refuse connections to the API, but a sealed node still
// listens on its health port and its Transit port, if it has them.
func (p *prober) detectSealed(ctx context.Context) {
	best := selectBestStatus(p.probes)
	if best == nil || ctx.Err() != nil {
		return
	}
	var wg sync.WaitGroup
	for _, probe := range p.probes {
		at := slices.IndexFunc(best.Members, probe.matches)
		host, _, err := net.SplitHostPort(probe.Address)
		if at < 0 || err != nil || !errors.Is(probe.Err, syscall.ECONNREFUSED) {
			continue
		}
		ports := best.Members[at].SealedPorts
		wg.Go(func() {
			for _, port := range ports[:min(len(ports), maxSealedPorts)] {
				if address := net.JoinHostPort(host, strconv.Itoa(int(port))); canConnect(address) {
					probe.sealedAddress = address
					return
				}
			}
		})
	}
	wg.Wait()
}
