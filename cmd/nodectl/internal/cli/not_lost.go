package cli

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/internal/text/marker"
)

// AddNotLostFlag adds --not-lost to a command that can load the DKEK into a device. c must already have RunE and
// --reason. The flag appends a [marker.NotLost] to the reason, which the approvers sign.
func AddNotLostFlag(c *cobra.Command) {
	serials := c.Flags().StringArray("not-lost", nil,
		"use the device with this `SERIAL`, which is wrongly recorded as lost; the approvers are warned; repeatable")
	RejectEmpty(c, "not-lost")
	run := c.RunE
	c.RunE = func(c *cobra.Command, args []string) error {
		reason := c.Flags().Lookup("reason").Value
		for _, serial := range *serials {
			if strings.ContainsAny(serial, "[]") { // a bracket would end the marker, or begin another
				return UsageErrorf("--not-lost must be a device's serial number, without brackets")
			}
			if slices.Contains(marker.NotLostSerials(reason.String()), serial) {
				continue
			}
			if err := reason.Set(strings.TrimSpace(reason.String() + " " + marker.NotLost(serial))); err != nil {
				return err
			}
		}
		return run(c, args)
	}
}
