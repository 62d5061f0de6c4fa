package devicecmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// deviceQuarantine returns the command "nodectl device quarantine". A quarantined object is an object in a device that
// is not one of the cluster's keys. The cluster leaves it untouched until it is adopted or deleted. The API calls such
// objects "aside".
func deviceQuarantine(a *cli.App) *cobra.Command {
	var node, name string
	var deleteAfter bool
	// newSubcommand builds "adopt" or "delete", which share the SLOT argument and --node.
	newSubcommand := func(act fsm.DeviceAct, short, long, exampleFlags string) *cobra.Command {
		c := &cobra.Command{
			Use: string(act) + " SLOT --node NODE", Short: short, Long: long, Args: cobra.ExactArgs(1),
			Example: "  nodectl device quarantine " + string(act) + " 7 --node node-2" + exampleFlags,
			RunE: func(c *cobra.Command, args []string) error {
				slot, err := strconv.ParseUint(args[0], 10, 32)
				if err != nil {
					return cli.UsageErrorf("slot %.40q is not a number", args[0])
				}
				if act == fsm.ActAdopt {
					if name != "" {
						if err := cli.CheckKeyRef(name); err != nil {
							return err
						}
					}
					return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
						return adoptObject(ctx, s, node, uint32(slot), name, deleteAfter)
					})
				}
				return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
					return deleteObject(ctx, s, node, uint32(slot))
				})
			},
		}
		c.Flags().StringVar(&node, "node", "", "`NODE`")
		c.MarkFlagRequired("node")
		if act == fsm.ActAdopt {
			c.Flags().StringVar(&name, "name", "",
				"`NAME` or NAME@VERSION that it becomes; by default the version that it was before a restore")
			c.Flags().BoolVar(&deleteAfter, "delete-object", false,
				"delete the object afterwards: the program that made it no longer finds its key")
		} else {
			c.Flags().BoolVar(&a.Yes, "yes", false, "do not ask")
		}
		return a.WithDualControl(c)
	}

	c := deviceQuarantineList(a)
	c.AddCommand(
		newSubcommand(fsm.ActAdopt, "adopt a quarantined object as a key",
			`Makes the object's key a key of the cluster, with the checks of nodectl key import: a
key that was destroyed stays destroyed. The cluster wraps it and loads it into its
devices. The object itself stays in its slot, with its label and ID, by which the
program that made it finds it; --delete-object deletes it. An object that a
custodian made is deleted in any case.

An object from before a restore or a recovery needs no --name: it becomes the
version in its label again, under the key's rule. A key with a rule gets no other
name. If the whole key was lost, it gets every usage of its type, and no labels or
clients. Adopting the same version at another node deletes the copy there. The version
returns without its certificate: store that again with nodectl key certificate set.`, " --name found"),
		newSubcommand(fsm.ActDelete, "delete an object", "", ""))
	return c
}

// deleteObject describes the object in a slot to the user, and deletes it after confirmation.
func deleteObject(ctx context.Context, s *cli.Session, node string, slot uint32) error {
	d, err := s.DeviceInfo(ctx, api.DeviceQuery{Node: node})
	if err != nil {
		return err
	}
	object, description := fmt.Sprintf("the object in slot %d of node %s", slot, node), describe.ObjectInSlot(d, slot)
	if err := s.App.Confirm(ctx, object+" is deleted: "+description); err != nil {
		return err
	}
	ack, err := s.Operator().DeleteObject(ctx, node, slot)
	if err != nil {
		return err
	}
	return s.App.ReportSuccess(ack, "deleted %s: %s", object, description)
}

// adoptObject imports a quarantined object as a key of the cluster, and prints whether the object remains in its slot.
// If name is empty, the object's label is used.
//
// After the import, the node deletes an object that keycustodian created. An object that another program created
// remains for that program to use, unless deleteAfter is set.
func adoptObject(ctx context.Context, s *cli.Session, node string, slot uint32, name string, deleteAfter bool) error {
	a := s.App
	object, isCustodianObject, err := findCustodianObject(ctx, s, node, slot)
	if err != nil {
		return err
	}
	if name == "" {
		// keycustodian labels its objects NAME@VERSION, but a label of the maximum length may have been truncated.
		if !isCustodianObject || len(object.Label) >= hsm.MaxLabel || !strings.Contains(object.Label, "@") {
			return cli.UsageErrorf("slot %d of node %s holds no object whose label says which key it was: give --name",
				slot, node)
		}
		name = object.Label
		if err := cli.CheckKeyRef(name); err != nil {
			return err
		}
	}

	ack, err := s.Operator().AdoptObject(ctx, node, slot, name)
	if err != nil {
		return err
	}
	adopted := fmt.Sprintf("the object in slot %d of node %s is key %s now", slot, node, name)
	if deleteAfter {
		deleteAck, err := s.Operator().DeleteObject(ctx, node, slot)
		if err == nil {
			ack = deleteAck
		} else if !errors.Is(err, &api.Error{Code: api.CodeNotFound}) { // the node may already have deleted the object
			return fmt.Errorf("%s, but was not deleted: %w", adopted, err)
		}
		return a.ReportSuccess(ack, "%s, and was deleted there", adopted)
	}
	if !isCustodianObject {
		return a.ReportSuccess(ack, "%s; an object of another program stays there too, with its label and ID: "+
			"nodectl device aside delete %d --node %s deletes it",
			adopted, slot, node)
	}
	// The node's deletion can fail, so check the slot again. The adoption has succeeded even if this query fails.
	if _, remains, err := findCustodianObject(ctx, s, node, slot); remains || err != nil {
		return a.ReportSuccess(ack, "%s; nodectl device quarantine --node %s shows whether it is still quarantined",
			adopted, node)
	}
	return a.ReportSuccess(ack, "%s, and is no longer kept aside", adopted)
}

// findCustodianObject returns the quarantined object in a slot. The boolean is false if there is none, or if it was
// created by a program other than keycustodian, in which case it has no incarnation number.
func findCustodianObject(ctx context.Context, s *cli.Session, node string, slot uint32) (api.AsideObject, bool, error) {
	var d api.DeviceDetails
	if err := s.Call(ctx, api.DeviceInfo, api.DeviceQuery{Node: node}, &d); err != nil {
		return api.AsideObject{}, false, err
	}
	for _, o := range d.Aside {
		if o.Slot == slot && o.Incarnation > 0 {
			return o, true, nil
		}
	}
	return api.AsideObject{}, false, nil
}

func deviceQuarantineList(a *cli.App) *cobra.Command {
	var query api.DeviceQuery
	c := &cobra.Command{
		Use: "quarantine", Aliases: []string{"aside"},
		Short: "list a device's quarantined objects (or adopt, delete one)",
		Args:  cobra.NoArgs,
		Long: `Lists the quarantined objects in a node's device. They are not keys of the cluster:
another program made them, or they are from before a restore. As no backup of them is
known, the device is neither wiped nor provisioned again while it holds any. Adopt or
delete them; that works even if the device cannot be used.`,
		Example: "  nodectl device quarantine --node node-2",
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var d api.DeviceDetails
			if err := a.Call(ctx, api.DeviceInfo, query, &d); err != nil {
				return err
			}
			if d.UnknownObjects > 0 { // objects that the node cannot classify until it has the cluster's state
				a.Infof("%s", cli.UnknownObjectsMessage(d.UnknownObjects))
			}
			if d.MoreAside > 0 { // the response was truncated; print the note below the table
				defer a.Infof("%s in higher slots: they are listed when these are gone",
					words.Count(d.MoreAside, "more object is", "more objects are"))
			}
			for _, o := range d.Copies { // other programs' objects whose keys the cluster also has
				a.Infof("not listed: slot %d, %q: %s, and stays for the program that made it", o.Slot, o.Label, o.Why)
			}
			aside := append([]api.AsideObject{}, d.Aside...) // encode an empty list as [], not null
			return a.PrintResult(aside, func(w io.Writer) {
				cli.Header(w, "SLOT", "TYPE", "LABEL", "INCARNATION", "WHY")
				for _, o := range aside {
					cli.Row(w, o.Slot, o.Type, o.Label, o.Incarnation, o.Why)
				}
			})
		},
	}
	c.Flags().StringVar(&query.Node, "node", "", "`NODE`; by default the one that answers")
	return c
}
