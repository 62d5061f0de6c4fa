package backup

import (
	"context"

	"github.com/keycustodian/keycustodian/node/cluster/backuppolicy"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// protectiveSpeedUp is how many times shorter than [backuppolicy.Delay] the pause between backups of protective
// commands is. The pause is then three seconds, and grows with the cost of a backup in a large cluster.
const protectiveSpeedUp = 10

// backUpProtectiveCommands writes a backup at once after each protective command, such as the removal of a client,
// until ctx is done. A restore can preserve only the revocations that it finds in a log or a backup, and the incident
// that prompted one may destroy the logs next. The commands that arrive during a pause share the next backup.
func (b *Manager) backUpProtectiveCommands(ctx context.Context, m *local.Membership) {
	applied := m.State.WatchProtective()
	for {
		select {
		case <-ctx.Done():
			return
		case <-applied:
		}
		index := m.State.ProtectiveIndex()
		if previous := b.protectiveIndex.Swap(index); previous == index {
			continue
		}
		b.runSchedule(ctx)
		wait.Sleep(ctx, backuppolicy.Delay(b.node.View())/protectiveSpeedUp)
	}
}
