package cli

import (
	"errors"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/node/api"
)

// AddAttachFlag adds --attach, which selects the kinds of data that a signing request shows to the key's approvers.
func (a *App) AddAttachFlag(c *cobra.Command) {
	a.Approval.Attach = api.AttachKnown
	c.Flags().Var((*attachFlag)(&a.Approval.Attach), "attach",
		"`WHICH` data to show to approvers, if the key needs approvals: "+
			"known (certificates, CRLs, CSRs and SSH data), all or none")
}

// attachFlag implements pflag.Value for --attach.
type attachFlag api.Attach

func (f *attachFlag) String() string { return string(*f) }
func (f *attachFlag) Type() string   { return "string" }

func (f *attachFlag) Set(text string) error {
	if which := api.Attach(text); which != api.AttachKnown && which != api.AttachAll && which != api.AttachNone {
		return errors.New("must be known, all or none")
	}
	*f = attachFlag(text)
	return nil
}
