// Package devcmd implements the two commands that run a whole cluster on the local machine.
//
// [DemoCommand] runs its nodes inside this process, in a temporary directory. It works through a fixed list of
// chapters, each of which verifies what it prints. The chapters are in demo_story.go and demo_attacks.go.
//
// [DevCommand] runs each node as a child process, in a directory that persists between runs. Its code is in dev*.go.
//
// Both store the seal secrets on the same disk as the data that they encrypt, so neither is fit for real keys.
package devcmd

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/operator"
)

// demoTimeout limits the whole demo, which normally takes seconds but may take minutes on a busy machine.
const demoTimeout = 10 * time.Minute

// DemoCommand returns the command "nodectl demo".
func DemoCommand(a *cli.App) *cobra.Command {
	var kind string
	c := &cobra.Command{
		Use: "demo", Short: "start a cluster on this machine, destroy a node, restore it, and verify every step",
		Args: cobra.NoArgs,
		Long: `Starts three nodes with software devices on loopback, in one process and a temporary
directory. The demo generates a DKEK (device key encryption key), creates keys,
destroys a node and its device, replaces them, and verifies that every key is
restored. It then tries attacks that must fail. It exits with status 0 only if every
step was verified, and leaves nothing behind.

With --device smartcard-hsm, the nodes use emulated SmartCard-HSMs, in virtual readers
of a PC/SC service that runs in separate namespaces. This requires root, a nodectl
built with make build-hardware, and the Debian packages pcscd and vsmartcard-vpcd.
With --device pkcs11, they use SoftHSM2 tokens in the temporary directory. This
requires the same build and the Debian package softhsm2.`,
		Example: "  nodectl demo\n  nodectl demo --device smartcard-hsm\n  nodectl demo --device pkcs11",
		RunE: func(c *cobra.Command, _ []string) (err error) {
			if err := fipsmode.CheckNode(); err != nil {
				return err
			}
			ctx, cancel := context.WithTimeout(c.Context(), demoTimeout)
			defer cancel()
			dir, err := os.MkdirTemp("", "keycustodian-demo-")
			if err != nil {
				return err
			}
			d := &Demo{App: a, dir: dir, started: time.Now()}
			defer func() {
				d.closeAll()
				if d.devices != nil {
					err = errors.Join(err, d.devices.close())
				}
				if removeErr := os.RemoveAll(dir); removeErr != nil && err == nil {
					err = removeErr
				}
			}()
			if d.devices, err = newDemoDevices(ctx, kind, dir); err != nil {
				return err
			}
			return d.run(ctx)
		},
	}
	c.Flags().StringVar(&kind, "device", "soft",
		"`KIND` of device that the nodes use: soft, smartcard-hsm (emulated) or pkcs11 (SoftHSM2)")
	return c
}

// Demo is one run of the demo. It holds the state that each chapter leaves for the following ones.
type Demo struct {
	App     *cli.App
	dir     string
	started time.Time
	chapter int // number of the current chapter, starting at 1
	devices demoDevices
	nodes   []*demoNode
	keys    []demoKey

	alice        fsm.Operator // the cluster's only operator
	aliceKey     crypto.Signer
	codes        []string           // the node codes of the first three nodes
	operator     *operator.Operator // acts as Alice
	firstSharing *fsm.SharingRow    // the sharing of the first three nodes
}

// run runs the chapters in order, and stops at the first one that fails.
func (d *Demo) run(ctx context.Context) error {
	chapters := []struct {
		title string
		run   func(context.Context) error
	}{
		{"three nodes start", d.prepareNodes},
		{"they form a cluster, and generate the DKEK, which encrypts all other keys", d.setUpCluster},
		{"keys are created", d.createKeys},
		{"keys are used", d.useKeys},
		{"a node is destroyed, with its device", d.destroyNode},
		{"a new node takes its place", d.replaceNode},
		{"every key is restored", d.checkRestoredKeys},
		{"new shares are distributed", d.checkNewShares},
		{"one share is not enough", d.combineTooFewShares},
		{"a tampered share", d.tamperWithShare},
		{"a stolen data directory", d.stealDataDir},
		{"a forged approval", d.forgeApproval},
	}
	for i, chapter := range chapters {
		d.chapter = i + 1
		fmt.Fprintf(d.App.Out, "\n%d of %d: %s\n", d.chapter, len(chapters), chapter.title)
		if err := chapter.run(ctx); err != nil {
			return cli.WithHint("this is a bug: please report it with the whole output",
				fmt.Errorf("demo: %s: %w", chapter.title, err))
		}
	}
	fmt.Fprintf(d.App.Out, "\nEvery step was proven, in %.1f s. Nothing is left in %s.\n",
		time.Since(d.started).Seconds(), filepath.Dir(d.dir))
	return nil
}

// printOK prints a result that the demo has verified.
func (d *Demo) printOK(format string, args ...any) {
	fmt.Fprintf(d.App.Out, "  ok  "+format+"\n", args...)
}

// printNote prints a line of explanation.
func (d *Demo) printNote(format string, args ...any) {
	fmt.Fprintf(d.App.Out, "      "+format+"\n", args...)
}

// waitUntil polls done until it returns true or an error, or ctx is done. It shows describe's text as progress.
func (d *Demo) waitUntil(ctx context.Context, describe func() string, done func() (bool, error)) error {
	line := d.App.ProgressLine()
	defer line.End()
	for {
		ok, err := done()
		if ok || err != nil {
			return err
		}
		line.Show("      " + describe())
		if err := retry.Sleep(ctx, 20*time.Millisecond); err != nil {
			return fmt.Errorf("waiting: %s: %w", describe(), err)
		}
	}
}
