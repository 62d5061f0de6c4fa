package cli

import "github.com/spf13/cobra"

// AddNotLostFlag adds --not-lost to a command that can load the DKEK into a device, and stores its values in serials.
func AddNotLostFlag(c *cobra.Command, serials *[]string) {
	c.Flags().StringArrayVar(serials, "not-lost", nil,
		"use the device with this `SERIAL`, which is wrongly recorded as lost; the approvers are warned; repeatable")
	RejectEmpty(c, "not-lost")
}
