package selfcheck

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	scrubInterval     = 12 * time.Hour
	scrubWaitTimeout  = queryTimeout / 3 // a scrub that takes longer shows in the next report
	maxScrubPause     = 10 * time.Second
	maxRequestedScrub = 8 << 20 // the largest log and snapshot, in bytes, that a requested check scrubs
)

// runScrubs reads the large files from the disk: periodically, on request, and when a snapshot has failed. It has its
// own goroutine, because a scrub can take minutes.
func (c *Checker) runScrubs(ctx context.Context) {
	tick := time.Tick(scrubInterval)
	var result Report
	snapshotIsDamaged := false
	for {
		var snapshotFailed <-chan struct{}
		if c.log != nil && !snapshotIsDamaged { // Raft would otherwise make a failing repair run in a loop
			snapshotFailed = c.log.SnapshotFailed()
		}
		done := make(chan struct{})
		select {
		case <-ctx.Done():
			return
		case <-tick:
		case <-snapshotFailed:
		case done = <-c.scrubRequests:
		}

		start := time.Now()
		result, snapshotIsDamaged = c.scrub(ctx, result.Repaired)
		c.scrubbed.Store(new(result))
		close(done)
		// Every status requests a scrub, so a program that polls it could otherwise keep a slow disk busy.
		wait.Sleep(ctx, min(4*time.Since(start), maxScrubPause))
	}
}

// scrub scrubs each large file once. The result retains lastRepaired unless there is a new repair.
func (c *Checker) scrub(ctx context.Context, lastRepaired string) (result Report, snapshotIsDamaged bool) {
	result.Repaired = lastRepaired
	run := func(scrubFile func(context.Context) (bool, error)) []string {
		repaired, damage := scrubFile(ctx)
		if !repaired {
			return describe(damage)
		}
		c.node.Logger().Warn("repaired a damaged file from memory; the disk may be failing", "reason", damage)
		result.Repaired = damage.Error()
		return nil
	}
	if c.log != nil {
		result.Files = run(c.log.ScrubSnapshot)
		snapshotIsDamaged = result.Files != nil
		result.Files = append(result.Files, run(c.log.ScrubLog)...)
	}
	result.Files = append(result.Files, describe(c.subjects.Rules())...)
	result.Device = run(c.subjects.ScrubDevice)
	return result, snapshotIsDamaged
}

// scrubIfSmall requests a scrub if the node's files are small, and waits briefly for it.
func (c *Checker) scrubIfSmall(ctx context.Context) {
	if c.log == nil {
		return
	}
	if snapshotSize, _ := c.log.CheckSnapshot(ctx); snapshotSize+c.logFile.Size() <= maxRequestedScrub {
		ctx, cancel := context.WithTimeout(ctx, c.node.ScaleTimeout(scrubWaitTimeout))
		defer cancel()
		_ = requestAndWait(ctx, c.scrubRequests)
	}
}
