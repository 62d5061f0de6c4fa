package devicecmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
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
				if act == fsm.ActAdopt && strings.Contains(args[0], "@") {
					if node != "" || name != "" || deleteAfter {
						return usage.Errorf("--node, --name and --delete-object require a SLOT, not a key version")
					}
					return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
						return adoptVersion(ctx, s, args[0])
					})
				}
				if node == "" {
					return usage.Errorf("--node is required")
				}
				slot, err := strconv.ParseUint(args[0], 10, 32)
				if err != nil {
					return usage.Errorf("slot %.40q is not a number: nodectl device quarantine lists the slots",
						args[0])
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
		if act == fsm.ActAdopt {
			c.Example += "\n  nodectl device quarantine adopt payroll@2"
			c.Flags().StringVar(&name, "name", "",
				"`NAME` or NAME@VERSION for the adopted key; by default the version that it was before a restore")
			c.Flags().BoolVar(&deleteAfter, "delete-object", false,
				"delete the object after adopting it; the program that created it will no longer find its key")
		} else {
			c.Flags().BoolVar(&a.Yes, "yes", false, "do not prompt for confirmation")
		}
		return a.WithDualControl(c)
	}

	c := deviceQuarantineList(a)
	c.AddCommand(
		newSubcommand(fsm.ActAdopt, "adopt a quarantined object as a key",
			`Imports a quarantined object as a key of the cluster, which wraps the key and loads it
into its devices. The checks of nodectl key import apply, so a destroyed key cannot be
adopted. An object that another program created stays in its slot, with its label and
ID, so that the program can still find it; pass --delete-object to delete it. An object
that keycustodian created is always deleted after adoption.

An object from before a restore or recovery needs no --name. It becomes the key version
in its label again, and the key's approval rule applies. A key with a rule cannot be
adopted under another name. If the whole key was lost, it gets every usage of its type,
and no labels or clients. The version is disabled unless the key has an enabled one:
restrict the key with nodectl key set if necessary, and then run nodectl key enable.
Adopting the same version on another node deletes that node's object. The certificate
is not restored: add it with nodectl key certificate set.

For such an object, you can pass NAME@VERSION instead of SLOT and --node. The command then
adopts that version on every node that has a copy.`, " --name found"),
		newSubcommand(fsm.ActDelete, "delete an object from a node's device", "", ""))
	return c
}

// deleteObject describes the object in a slot to the user, and deletes it after confirmation.
func deleteObject(ctx context.Context, s *cli.Session, node string, slot uint32) error {
	d, err := s.DeviceInfo(ctx, api.DeviceQuery{Node: node})
	if err != nil {
		return err
	}
	object, description := fmt.Sprintf("the object in slot %d of node %s", slot, node), describe.ObjectInSlot(d, slot)
	if err := s.App.Confirm(ctx, object+" will be deleted: "+description); err != nil {
		return err
	}
	ack, err := s.Operator().DeleteObject(ctx, node, slot)
	if err != nil {
		return err
	}
	return s.App.ReportSuccess(ack, "deleted %s: %s", object, description)
}

// adoptVersion adopts every quarantined copy of version, which has the form NAME@NUMBER. The first adoption returns the
// version to the cluster, and the others only delete their copies.
func adoptVersion(ctx context.Context, s *cli.Session, version string) error {
	if err := cli.CheckKeyRef(version); err != nil {
		return err
	}
	status, err := s.ClusterStatus(ctx)
	if err != nil {
		return err
	}
	copies := s.ListQuarantinedVersions(ctx, status).Copies(version)
	if len(copies) == 0 {
		return cli.WithHint("if the nodes have only just started, try again; "+
			"if the version is in a backup, run nodectl key import-backup",
			&api.Error{Code: api.CodeNotFound, Message: "no device reports a quarantined copy of " + version})
	}
	var nodes []string
	for _, c := range copies {
		if slices.Contains(nodes, c.Node) {
			return cli.WithHint("choose one by its slot, from nodectl device quarantine --node "+c.Node,
				fmt.Errorf("node %s has several quarantined objects with the label of %s", c.Node, version))
		}
		nodes = append(nodes, c.Node)
	}

	var ack api.Ack
	for _, c := range copies {
		if ack, err = s.Operator().AdoptObject(ctx, c.Node, c.Slot, version); err != nil {
			return fmt.Errorf("adopt slot %d of node %s: %w", c.Slot, c.Node, err)
		}
	}
	return s.App.ReportSuccess(ack, "%s was adopted from the quarantine of %s", version, strings.Join(nodes, ", "))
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
			return usage.Errorf("--name is required: cannot determine a key name from slot %d of node %s",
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
	adopted := fmt.Sprintf("the object in slot %d of node %s was adopted as key %s", slot, node, name)
	if deleteAfter {
		deleteAck, err := s.Operator().DeleteObject(ctx, node, slot)
		if err == nil {
			ack = deleteAck
		} else if !errors.Is(err, &api.Error{Code: api.CodeNotFound}) { // the node may already have deleted the object
			return fmt.Errorf("%s, but could not be deleted from that slot: %w; "+
				"to retry only the deletion, run nodectl device quarantine delete %d --node %s",
				adopted, err, slot, node)
		}
		return a.ReportSuccess(ack, "%s, and was deleted from that slot", adopted)
	}
	if !isCustodianObject {
		return a.ReportSuccess(ack, "%s; an object that another program created keeps its slot, label and ID. "+
			"To delete it, run nodectl device quarantine delete %d --node %s",
			adopted, slot, node)
	}
	// The node's deletion can fail, so check the slot again. The adoption has succeeded even if this query fails.
	if _, remains, err := findCustodianObject(ctx, s, node, slot); remains || err != nil {
		return a.ReportSuccess(ack, "%s; nodectl device quarantine --node %s shows whether it is still quarantined",
			adopted, node)
	}
	return a.ReportSuccess(ack, "%s, and is no longer quarantined", adopted)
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
		Short: "list, adopt or delete a device's quarantined objects",
		Args:  cobra.NoArgs,
		Long: `Lists the quarantined objects in a node's device. These are not keys of the cluster:
another program created them, or they date from before a restore or crash. They have no
known backup, so the device cannot be wiped or reprovisioned until you adopt or delete
them. You can do so even if the device is otherwise unusable.`,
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
				defer a.Infof("%s in higher slots; adopt or delete the listed objects to see the rest",
					words.Count(d.MoreAside, "more object is", "more objects are"))
			}
			for _, o := range d.Copies { // other programs' objects whose keys the cluster also has
				a.Infof("not listed: slot %d, %q: %s, and is kept for the program that created it",
					o.Slot, o.Label, o.Why)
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
	c.Flags().StringVar(&query.Node, "node", "", "`NODE` whose objects to list; by default the node that responds")
	return c
}
