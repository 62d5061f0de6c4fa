package proctest

import "context"

// StartSurvivors starts members of a cluster that has no leader, and waits until they can take part in a restore.
func (p *Cluster) StartSurvivors(nodes ...*Node) {
	p.T.Helper()
	for _, n := range nodes {
		n.Start()
	}
	for _, n := range nodes {
		n.AwaitUnsealed()
		p.Eventually(n.Name+" has opened its log, or is held", func(ctx context.Context) error {
			_, err := p.Client(n).RestoreEvidence(ctx)
			return err
		})
	}
}
