package describe

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

// FormerDevices returns a warning for each former device of member m: a device that m no longer uses, but that still
// has the DKEK. It omits the devices that an operator has retired, or has recorded as deliberately kept by their owner.
func FormerDevices(ctx context.Context, c *client.Client, m api.Endpoint) (texts []string) {
	status, _ := c.DKEKStatus(ctx) // an error is harmless, because the cluster's status has the same warning
	for _, d := range status.FormerDevices {
		if d.Open != 0 && d.Kept == "" && d.Node == m.ID { // Open counts the entry's devices that are not yet retired
			advice := hints.RetireOrKeep(d.Kind, d.Serial, d.OnlyCopies)
			if keep := KeepDevicesAdvice(ctx, c); keep != "" {
				advice = keep
			}
			texts = append(texts, fmt.Sprintf("device %s %s, last used by %s, still has the DKEK: %s",
				d.Kind, d.Serial, d.Name, advice))
		}
	}
	return texts
}

// KeepDevicesAdvice returns the advice that must replace any advice to wipe a former device, or "" if there is none or
// the status cannot be read. It extends [safety.KeepDevicesAdvice] to members that a recovery declared lost and that
// still run, whose devices may have the only copy of a key.
func KeepDevicesAdvice(ctx context.Context, c *client.Client) string {
	status, _ := c.ClusterStatus(ctx)
	if slices.Contains(status.Topics, api.TopicSecondCluster) {
		return hints.RescueFirst
	}
	return safety.KeepDevicesAdvice(&status)
}

// RemovedMemberDevices is like [FormerDevices] for a removed member, but falls back to a general warning. That is
// needed because the cluster records no device below command version 8, or if the member last reported it as blank.
func RemovedMemberDevices(ctx context.Context, c *client.Client, m api.Endpoint) []string {
	if texts := FormerDevices(ctx, c, m); texts != nil {
		return texts
	}
	advice := KeepDevicesAdvice(ctx, c)
	if advice == "" {
		advice = hints.For(cause.DeviceMayHoldDKEK)
	}
	return []string{"unless the device of " + m.Name + " is blank, it still contains the DKEK: " + advice}
}

// DeviceRetirement describes what req records about a former device: that it is kept, lost, or wiped or destroyed.
func DeviceRetirement(d api.FormerDevice, req api.RetireRequest) string {
	device := "device " + cmp.Or(d.Serial, hints.UnlistedDevices)
	if req.Kept {
		return device + " is recorded as kept, and still has its DKEK"
	}
	if req.Lost {
		return device + " is permanently recorded as lost while containing the DKEK"
	}
	return device + " is recorded as wiped or destroyed"
}
