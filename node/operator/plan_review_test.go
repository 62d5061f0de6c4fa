package operator_test

import (
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
)

func TestAnAuthorCannotHideWhoGetsTheDKEKOrIsAccepted(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		added := l.Add()
		cluster, _ := l.Leader().Pins()
		isAdded := func(m api.Endpoint) bool { return m.Name == added.Name }
		m := cluster.Members[slices.IndexFunc(cluster.Members, isAdded)]

		withCard := []plandoc.Member{{Endpoint: m, DeviceKind: "smartcard-hsm"}}
		p, err := l.as(theApprover).ReadPlan(l.ctx, l.propose(withCard, rawStep("provision", `"node":%q`, m.ID)))
		must(t, err)
		if hosts := p.Steps[0].SeesDKEK; !slices.Equal(hosts, []string{m.Name}) {
			t.Errorf("the review says that %v see the DKEK", hosts)
		}

		l.carryOut(l.propose([]plandoc.Member{{Endpoint: m, Leaves: true}}, rawStep("backup", "")))
		config := l.configs[theApprover]
		if clusterfile.ContainsMember(clusterfile.ReadAccepted(config.Path, config.Cluster.Cluster), m) {
			t.Error("a member was accepted that the review showed as leaving")
		}
	})
}
