//go:build pkcs11 && linux

package devcmd

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/hsm/pcsc"
	"github.com/keycustodian/keycustodian/hsm/pcsc/pcsctest"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/client/retry"
)

// demoReaders is the number of card readers: each of the four nodes has a card and a scratch card.
const demoReaders = 8

// demoCards provides emulated SmartCard-HSMs in the virtual readers of a private PC/SC (smart card) service.
type demoCards struct {
	dir     string
	rig     *pcsctest.Rig       // the PC/SC service and its readers
	cards   []*applet.Card      // one in each reader
	unplugs map[string][]func() // functions that unplug a node's cards, by node name
}

func newDemoCards(_ context.Context, dir string) (demoDevices, error) {
	rig, err := pcsctest.Start(demoReaders)
	if err != nil {
		return nil, cli.WithHint("install the Debian packages pcscd and vsmartcard-vpcd, and run the demo as root", err)
	}
	if err := os.Setenv("PCSCLITE_CSOCK_NAME", rig.Socket()); err != nil {
		return nil, errors.Join(err, rig.Close())
	}
	return &demoCards{dir: dir, rig: rig, unplugs: map[string][]func(){}}, nil
}

func (*demoCards) keyTypes() []hsm.KeyType { return hardwareTypes }

// insert plugs in and enrols a node's card, and plugs in its scratch card.
func (c *demoCards) insert(ctx context.Context, n *devNode) (uris deviceURIs, err error) {
	if uris.device, err = c.plug(ctx, n, "card"); err != nil {
		return uris, err
	}
	if uris.device, err = c.enrol(ctx, uris.device, filepath.Join(c.dir, n.name+"-enrolment")); err != nil {
		return uris, err
	}
	uris.scratch, err = c.plug(ctx, n, "scratch")
	return uris, err
}

// plug inserts a blank card into the next reader, writes random PINs for it to files, and returns its URI.
func (c *demoCards) plug(ctx context.Context, n *devNode, role string) (uri string, err error) {
	dir := filepath.Join(c.dir, n.name+"-"+role)
	card, err := applet.Open(applet.Options{Dir: dir})
	if err != nil {
		return "", err
	}
	unplug, err := c.rig.Plug(context.WithoutCancel(ctx), len(c.cards), card)
	if err != nil {
		return "", errors.Join(err, card.Close())
	}
	c.cards = append(c.cards, card)
	c.unplugs[n.name] = append(c.unplugs[n.name], unplug)
	if err := waitForCard(ctx, card.Serial()); err != nil {
		return "", err
	}
	for file, digits := range map[string]int{"pin": pinDigits, "so-pin": soPINDigits} {
		if err := writePIN(filepath.Join(dir, file), digits); err != nil {
			return "", err
		}
	}
	return fmt.Sprintf("smartcard-hsm:serial=%s?pin-source=file:%s&so-pin-source=file:%s",
		card.Serial(), filepath.Join(dir, "pin"), filepath.Join(dir, "so-pin")), nil
}

// enrol tests which key types a card can restore, using a throwaway DKEK, and writes the results to recordPath.
// It returns uri with a reference to that file. A ceremony later initialises the card again.
func (c *demoCards) enrol(ctx context.Context, uri, recordPath string) (string, error) {
	token, err := drivers.OpenToEnrol(ctx, uri, nil)
	if err != nil {
		return "", err
	}
	defer token.Close()
	pin, err := token.PIN(ctx)
	if err != nil {
		return "", err
	}
	defer pin.Wipe()
	soPIN, err := token.SOPIN(ctx)
	if err != nil {
		return "", err
	}
	defer soPIN.Wipe()

	// Load the throwaway DKEK, which consists of one random share.
	if err := token.Initialise(ctx, hsm.InitOptions{PIN: pin, SOPIN: soPIN, Shares: 1}); err != nil {
		return "", err
	}
	if err := token.Login(ctx, pin); err != nil {
		return "", err
	}
	share := secret.Random(hsm.ShareSize)
	defer share.Wipe()
	if _, err := token.ImportShare(ctx, share); err != nil {
		return "", err
	}

	results, err := enrol.Probe(ctx, token, c.keyTypes(), nil)
	if err != nil {
		return "", err
	}
	// Erase the throwaway DKEK, because a node whose card has a DKEK refuses to join a cluster.
	if err := token.Initialise(ctx, hsm.InitOptions{PIN: pin, SOPIN: soPIN, Shares: 1}); err != nil {
		return "", err
	}
	info, err := token.Info(ctx)
	if err != nil {
		return "", err
	}
	err = enrol.NewRecord(info, time.Now(), results).Write(recordPath)
	return uri + "&enrolment=" + recordPath, err
}

// waitForCard waits until the PC/SC service, which polls twice a second, has detected the card.
func waitForCard(ctx context.Context, serial string) error {
	for {
		readers, err := drivers.Readers(ctx)
		if err != nil {
			return err
		}
		if slices.ContainsFunc(readers, func(r pcsc.Reader) bool { return r.Serial == serial }) {
			return nil
		}
		if err := retry.Sleep(ctx, 50*time.Millisecond); err != nil {
			return err
		}
	}
}

// destroy unplugs a node's cards. Their files are deleted later, with the demo's directory.
func (c *demoCards) destroy(n *devNode) error {
	for _, unplug := range c.unplugs[n.name] {
		unplug()
	}
	delete(c.unplugs, n.name)
	return nil
}

func (c *demoCards) close() error {
	for _, unplugs := range c.unplugs {
		for _, unplug := range unplugs {
			unplug()
		}
	}
	err := c.rig.Close()
	for _, card := range c.cards {
		err = errors.Join(err, card.Close())
	}
	return err
}
