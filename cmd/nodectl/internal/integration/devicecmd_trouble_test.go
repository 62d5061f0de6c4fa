package integration_test

import (
	"bytes"
	"context"
	"encoding/hex"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/pcsc"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
)

// ward is where tests cause errors: it has a folder with PINs, and runs nodectl.
type ward struct {
	*testing.T
	dir    string
	opener cli.DeviceOpener
	failed []string // the last command that had to fail
}

func newWard(t *testing.T) *ward {
	t.Helper()
	w := &ward{T: t, dir: t.TempDir(), opener: proctest.OpenDevice}
	for name, pin := range map[string]string{
		"pin": "271828", "other": "314159", "wrong": "000000", "short": "1", "so": "0123456789abcdef",
		"other-so": "fedcba9876543210", "default": hsm.DefaultPIN,
	} {
		if err := os.WriteFile(filepath.Join(w.dir, name), []byte(pin), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return w
}

func (w *ward) source(name string) string { return "file:" + filepath.Join(w.dir, name) }

// says runs a command that must fail, and returns its output.
func (w *ward) says(args ...string) string {
	w.Helper()
	code, said := w.run(args...)
	if w.failed = args; code == 0 {
		w.Fatalf("%s did not fail", args)
	}
	return said
}

func (w *ward) run(args ...string) (code int, said string) {
	var out bytes.Buffer
	getenv := func(name string) string { return map[string]string{"XDG_STATE_HOME": w.dir}[name] }
	a := &cli.App{Streams: cli.Streams{In: strings.NewReader(""), Out: &out, Err: &out}, Getenv: getenv, Devices: w.opener, Commands: commands(nil)}
	code = a.Run(w.Context(), args)
	return code, out.String()
}

// objects returns the output of device objects with this PIN.
func (w *ward) objects(uri, pin string, more ...string) string {
	w.Helper()
	return w.says(append([]string{"device", "objects", "--device", uri, "--pin-source", w.source(pin)}, more...)...)
}

// reported returns what nodectl prints for an error of a device.
func (w *ward) reported(err error) string {
	var said bytes.Buffer
	a := &cli.App{Streams: cli.Streams{Err: &said}, Getenv: func(string) string { return "" }}
	a.ReportError((&devicecmd.Local{App: a}).WithHint(err))
	return said.String()
}

// shared returns a card with a complete DKEK, made of one share of this byte. The card is
// logged in.
func (w *ward) shared(b byte) (device hsm.Device) {
	w.Helper()
	card, err := applet.New(applet.Options{})
	if err != nil {
		w.Fatal(err)
	}
	device, err = smartcard.Open(w.Context(), proctest.CardReader{Card: card}, smartcard.Options{})
	if err != nil {
		w.Fatal(err)
	}
	w.Cleanup(func() { device.Close() })
	pin := hsm.NewSecret([]byte("271828"))
	o := hsm.InitOptions{PIN: pin, SOPIN: hsm.NewSecret([]byte("0123456789abcdef")), Shares: 1}
	for _, err := range []error{device.Initialise(w.Context(), o), device.Login(w.Context(), pin)} {
		if err != nil {
			w.Fatal(err)
		}
	}
	if _, err := device.ImportShare(w.Context(), share(b)); err != nil {
		w.Fatal(err)
	}
	return device
}

func share(b byte) *hsm.Secret { return hsm.NewSecret(bytes.Repeat([]byte{b}, hsm.ShareSize)) }

// wrapped returns a key that is wrapped under the DKEK of such a card.
func (w *ward) wrapped(b byte) []byte {
	w.Helper()
	device := w.shared(b)
	if _, err := device.Generate(w.Context(), 1, hsm.AES128, hsm.Attributes{}); err != nil {
		w.Fatal(err)
	}
	blob, err := device.Wrap(w.Context(), 1, "")
	if err != nil {
		w.Fatal(err)
	}
	return blob
}

// withoutShares initialises a card like sc-hsm-tool does without --dkek-shares.
func (w *ward) withoutShares() string {
	w.Helper()
	dir := w.TempDir()
	card, err := applet.Open(applet.Options{Dir: dir})
	if err != nil {
		w.Fatal(err)
	}
	defer card.Close()
	for _, text := range []string{"00A404000BE82B0601040181C31F020100", "805000001C" + "80020001" + "8106323731383238" + "82080123456789abcdef" + "910103"} {
		command, err := hex.DecodeString(text)
		if err != nil {
			w.Fatal(err)
		}
		if text[:4] == "8050" {
			command[4] = byte(len(command) - 5)
		}
		if answer := card.Transmit(command); answer[len(answer)-2] != 0x90 && answer[len(answer)-2] != 0x61 {
			w.Fatalf("%X", answer)
		}
	}
	return "card:" + dir
}

func (w *ward) reconstruct(spoil func([]*dkek.PlainShare) []*dkek.PlainShare) string {
	w.Helper()
	shares, err := dkek.SplitPlain(share(7), 3, 2)
	if err != nil {
		w.Fatal(err)
	}
	_, err = dkek.ReconstructPlain(spoil(shares))
	return err.Error() // it contains the advice
}

// failing returns what nodectl says if a device does not open because of this error.
func failing(err error) func(w *ward) string {
	return func(w *ward) string {
		w.opener = func(context.Context, string, *hsm.Secret, bool) (hsm.Token, error) { return hsm.Token{}, err }
		return w.says("device", "info", "--device", "smartcard-hsm:serial=DENK0100000")
	}
}

// troubles provokes the errors in the rows of the section Troubleshooting.
func troubles() map[string]func(w *ward) string {
	return map[string]func(w *ward) string{
		"The binary has no hardware drivers": failing(drivers.ErrNoHardware),
		"pcscd is stopped":                   failing(&pcsc.Error{Op: "establish", Code: 0x8010001D}),
		"This user may not use readers":      failing(&pcsc.Error{Op: "connect", Code: 0x8010006A}),
		"No reader is connected":             failing(&pcsc.Error{Op: "list", Code: 0x8010002E}),
		"No card is in the reader":           failing(&pcsc.Error{Op: "connect", Reader: "R", Code: 0x8010000C}),
		"The card was removed":               failing(&pcsc.Error{Op: "transmit", Reader: "R", Code: 0x80100069}),
		"Another program is using the card":  failing(&pcsc.Error{Op: "connect", Reader: "R", Code: 0x8010000B}),
		"The card does not respond":          failing(pcsc.ErrSilent),
		"A node or another program is using the device": func(w *ward) (said string) {
			uri, change := initialisedCard(w.T, "271828")
			change(func(hsm.Device) { said = w.objects(uri, "pin") })
			return said
		},
		"The software device does not exist": func(w *ward) string {
			return w.says("device", "info", "--device", "soft:"+w.TempDir())
		},
		"The device is blank": func(w *ward) string { return w.objects("card:"+w.TempDir(), "pin") },
		"The PIN is wrong": func(w *ward) string {
			uri, _ := initialisedCard(w.T, "271828")
			return w.objects(uri, "wrong")
		},
		"The PIN was rejected before": func(w *ward) string {
			uri, _ := initialisedCard(w.T, "271828")
			w.objects(uri, "wrong")
			return w.objects(uri, "wrong")
		},
		"One try is left": func(w *ward) string {
			uri, _ := initialisedCard(w.T, "271828")
			w.objects(uri, "wrong")
			w.objects(uri, "other")
			return w.objects(uri, "other")
		},
		"The PIN is blocked": func(w *ward) string {
			uri, _ := initialisedCard(w.T, "271828")
			for range 3 {
				w.objects(uri, "wrong", "--again", "--last-try")
			}
			return w.objects(uri, "other")
		},
		"The SO-PIN is blocked": func(w *ward) string {
			uri, change := initialisedCard(w.T, "271828")
			change(func(d hsm.Device) {
				for range 15 {
					_ = d.UnblockPIN(w.Context(), hsm.NewSecret([]byte("0000000000000000")), hsm.NewSecret([]byte("271828"))) // block it
				}
			})
			return w.says("device", "pin", "unblock", "--device", uri, "--source", w.source("so"), "--new-source", w.source("pin"))
		},
		"The device has the default PIN": func(w *ward) string {
			uri, _ := initialisedCard(w.T, hsm.DefaultPIN)
			return w.objects(uri, "default")
		},
		"The PIN is too short": func(w *ward) string {
			uri, _ := initialisedCard(w.T, "271828")
			return w.objects(uri, "short")
		},
		"The DKEK is missing": func(w *ward) string {
			uri, _ := initialisedCard(w.T, "271828")
			return w.says("device", "enroll", "--device", uri, "--pin-source", w.source("pin"), "--out", filepath.Join(w.dir, "e"))
		},
		"The DKEK is incomplete": func(w *ward) string {
			device := w.shared(1)
			pin := hsm.NewSecret([]byte("271828"))
			o := hsm.InitOptions{PIN: pin, SOPIN: hsm.NewSecret([]byte("0123456789abcdef")), Shares: 2}
			if err := device.Initialise(w.Context(), o); err != nil {
				w.Fatal(err)
			}
			if err := device.Login(w.Context(), pin); err != nil {
				w.Fatal(err)
			}
			_, err := device.Generate(w.Context(), 1, hsm.AES128, hsm.Attributes{})
			return w.reported(err)
		},
		"Too many shares were entered": func(w *ward) string {
			_, err := w.shared(1).ImportShare(w.Context(), share(2))
			return w.reported(err)
		},
		"The device was initialised without shares": func(w *ward) string {
			return w.says("device", "enroll", "--device", w.withoutShares(), "--pin-source", w.source("pin"), "--out", filepath.Join(w.dir, "e"))
		},
		"The device has a different DKEK": func(w *ward) string {
			_, err := w.shared(2).Unwrap(w.Context(), 1, w.wrapped(1), hsm.Attributes{})
			return w.reported(err)
		},
		"The wrapped key is damaged": func(w *ward) string {
			blob := w.wrapped(1)
			blob[len(blob)-1] ^= 1
			_, err := w.shared(1).Unwrap(w.Context(), 1, blob, hsm.Attributes{})
			return w.reported(err)
		},
		"The device is full": func(w *ward) string {
			uri := "card:" + w.TempDir() + "?memory=200"
			return w.says("device", "enroll", "--device", uri, "--pin-source", w.source("pin"),
				"--so-pin-source", w.source("so"), "--scratch", "--out", filepath.Join(w.dir, "e"))
		},
		"The operation is not supported": func(w *ward) string {
			_, err := w.shared(1).Generate(w.Context(), 1, hsm.Ed25519, hsm.Attributes{})
			return w.reported(err)
		},
		"DKEK reconstruction failed: insufficient shares": func(w *ward) string {
			return w.reconstruct(func(s []*dkek.PlainShare) []*dkek.PlainShare { return s[:1] })
		},
		"DKEK reconstruction failed: shares of different sets": func(w *ward) string {
			return w.reconstruct(func(s []*dkek.PlainShare) []*dkek.PlainShare {
				others, err := dkek.SplitPlain(share(7), 3, 2)
				if err != nil {
					w.Fatal(err)
				}
				return []*dkek.PlainShare{s[0], others[1]}
			})
		},
		"DKEK reconstruction failed: the same share twice": func(w *ward) string {
			return w.reconstruct(func(s []*dkek.PlainShare) []*dkek.PlainShare { return []*dkek.PlainShare{s[0], s[0]} })
		},
	}
}

// tokenTroubles are the rows that TestTokenTroubles provokes, with the tag pkcs11.
var tokenTroubles = []string{
	"The module file is missing",
	"The module fails to initialise",
	"The module finds no tokens",
	"No SoftHSM2 token matches the URI",
	"Several tokens match the URI",
	"The token was never initialised",
	"The token does not respond",
	"The import of DKEK shares was interrupted",
	"The token cannot wrap keys",
}

// Every row of the table has nodectl's own words, every error has a row, and the row's advice helps.
func TestTroubleshooting(t *testing.T) {
	testtier.Long(t)
	if testing.Short() {
		t.Skip("takes long: cards that are initialised")
	}
	rows := troubleRows(t)
	for name, provoke := range troubles() {
		t.Run(name, func(t *testing.T) { rows.check(t, name, provoke, remedies()[name]) })
	}
	for name := range rows {
		if troubles()[name] == nil && !slices.Contains(tokenTroubles, name) {
			t.Errorf("no test provokes %q", name)
		}
	}
}

// troubleTexts holds the message and the hint of each error. A third entry names another test of the advice, or says
// why there is none.
var troubleTexts = map[string][]string{
	"The binary has no hardware drivers": {"this binary was built without hardware drivers",
		"use the build with the hardware drivers: install the package keycustodian-hardware, or run make build-hardware",
		"test: TestFromTheBox"},
	"No reader is connected": {"no card reader was found",
		"plug in the token or card reader, check that lsusb lists it, then run systemctl restart pcscd",
		"untested: needs a USB reader"},
	"pcscd is stopped": {"pcscd is not running",
		"start pcscd: systemctl enable --now pcscd.socket; if it is not installed: apt-get install pcscd libccid",
		"test: TestDaemonRestarted"},
	"This user may not use readers": {"polkit denies this user access to card readers",
		"allow this user in a polkit rule; for the node's user, install or reinstall the package keycustodian-hardware, which " +
			"provides /usr/share/polkit-1/rules.d/60-keycustodian.rules",
		"test: TestACardUnderSystemd"},
	"No card is in the reader": {"no card is in the reader",
		"plug in the device, then check it with nodectl device doctor",
		"test: TestFromTheBox"},
	"The card was removed": {"the card was removed",
		"plug in the device, then check it with nodectl device doctor",
		"test: TestFromTheBox, TestAPulledCardLeavesItsReader"},
	"The card does not respond": {"the card is not responding",
		"remove and reinsert the card, then try again; nodectl device info shows whether the operation took effect",
		"test: TestSilentCard"},
	"Another program is using the card": {"device is in use by another process",
		"a node or another program has the device open: query the node over its socket (nodectl --addr " +
			"unix:/run/keycustodian/socket device info), or stop it first (systemctl stop keycustodian)",
		"test: TestFromTheBox"},
	"The device is blank": {"device is not initialised",
		"run nodectl device init --device URI; for a member's device, use nodectl cluster setup or device replace instead"},
	"The device is full": {"device is full",
		"list the device's keys with nodectl device objects --device URI, and delete other programs' unneeded keys with those " +
			"programs; a node frees space among its own keys automatically"},
	"The PIN is wrong": {"wrong PIN: 2 tries left",
		"check how many tries are left before you try again: nodectl device info --device URI; a successful login restores PIN " +
			"tries, but SO-PIN tries are never restored"},
	"The PIN was rejected before": {"this PIN was not sent again, to avoid using up a try",
		"use the correct PIN; if another program has since set the PIN to this value, add --again"},
	"One try is left": {"the PIN was not sent, because only one try is left before it is blocked",
		"if you are sure that the value is correct, pass --last-try; otherwise set a new PIN with the SO-PIN: nodectl device pin unblock"},
	"The PIN is blocked": {"PIN is blocked",
		"set a new PIN with the SO-PIN: nodectl device pin unblock --device URI"},
	"The SO-PIN is blocked": {"SO-PIN is blocked for good",
		"replace the device: prepare a blank one (docs/repair/repair-device.md), then run nodectl device replace --node NODE --reason TEXT",
		"test: TestALockedDeviceIsNotReplaced"},
	"The device has the default PIN": {"the publicly known default PIN is not allowed",
		"choose another PIN; if the device still has the default, change it first: nodectl device pin change --device URI (with " +
			"--so for the SO-PIN)"},
	"The module file is missing": {"cannot load or initialise the PKCS#11 module: no such file or directory",
		"check the PKCS#11 module: nodectl device doctor --module PATH"},
	"The module fails to initialise": {"C_Initialize: cannot load or initialise the PKCS#11 module",
		"check the PKCS#11 module: nodectl device doctor --module PATH"},
	"The module finds no tokens": {"the module reports no tokens",
		"plug in the device, then check it with nodectl device doctor",
		"test: TestSmartCardHSMThroughOpenSC"},
	"No SoftHSM2 token matches the URI": {"no token matches the URI",
		"compare the URI with the output of nodectl device list --local --module PATH; if the token is in another directory, " +
			"select that directory's configuration file, both here and in the node's service: export SOFTHSM2_CONF=FILE"},
	"Several tokens match the URI": {"more than one token matches",
		"add the token's serial number to the URI; to find it, run nodectl device list --local --module PATH"},
	"The token was never initialised": {"the token has no serial number",
		"initialise the token once with the vendor's tool, such as softhsm2-util --init-token --free --label NAME"},
	"The token does not respond": {"the token did not respond in time",
		"check that the token is connected: nodectl device doctor --module PATH; nodectl device info shows whether the operation took effect",
		"test: TestTroubleWithAToken"},
	"The token cannot wrap keys": {"device wraps no keys: the keys on it can be used, but it can make none for a cluster",
		"use a device that can wrap keys"},
	"A node or another program is using the device": {"device is in use by another process",
		"a node or another program has the device open: query the node over its socket (nodectl --addr unix:/run/keycustodian/socket device info), " +
			"or stop it first (systemctl stop keycustodian)"},
	"The software device does not exist": {"there is no such device",
		"correct the URI, or create the device: nodectl device init --device URI"},
	"The PIN is too short": {"invalid PIN length or format",
		"use a PIN in the format that the device requires; nothing was sent to the device"},
	"The import of DKEK shares was interrupted": {"its state was lost with the process that initialised the token",
		"repeat the ceremony or the enrolment"},
	"The DKEK is missing": {"the device has no DKEK, so it cannot wrap keys",
		"pass --scratch to load a throw-away DKEK"},
	"The DKEK is incomplete": {"DKEK is incomplete: shares are missing",
		"load the DKEK with nodectl cluster setup or device replace, never by hand; for a test device, " +
			"use nodectl device enroll --scratch"},
	"Too many shares were entered": {"DKEK is already complete: the device accepts no more shares",
		"the device already has a complete DKEK; to load a different one, reinitialise the device, " +
			"which deletes its keys"},
	"The device was initialised without shares": {"device was initialised without DKEK shares: its keys cannot be backed up",
		"to reinitialise a member's device, run nodectl device replace --node NODE --reason TEXT; " +
			"for any other, run nodectl device init --device URI, which deletes its keys"},
	"The device has a different DKEK": {"blob was wrapped under another DKEK",
		"compare the key check values (KCV) shown by nodectl device info --device URI --pin-source SOURCE " +
			"and nodectl dkek status"},
	"The wrapped key is damaged": {"blob is damaged",
		"fetch the wrapped key again: this copy is modified or truncated"},
	"The operation is not supported": {"device cannot do this",
		"list what the device supports: nodectl device mechanisms --device URI"},
	"DKEK reconstruction failed: insufficient shares": {"too few shares (1 of 2)",
		"bring more holders back"},
	"DKEK reconstruction failed: shares of different sets": {"belongs to another sharing",
		"use shares of one sharing only"},
	"DKEK reconstruction failed: the same share twice": {"the same share twice",
		"take another holder's"},
}

// adviceRows has the rows of the table by their first cell.
type adviceRows map[string]*adviceRow

type adviceRow struct {
	cells  []string // what nodectl says, and what it advises
	marked bool     // a comment names another test of the advice, or says why there is none
}

func troubleRows(t *testing.T) adviceRows {
	t.Helper()
	rows := adviceRows{}
	for name, cells := range troubleTexts {
		rows[name] = &adviceRow{cells: cells[:2], marked: len(cells) > 2}
	}
	return rows
}

func (r adviceRows) check(t *testing.T, name string, provoke func(*ward) string, remedy func(*ward)) {
	w := newWard(t)
	said := provoke(w)
	if r[name] == nil {
		t.Fatalf("has no row; nodectl says:\n%s", said)
	}
	for _, cell := range r[name].cells {
		if !strings.Contains(said, cell) {
			t.Errorf("the table says %q, and nodectl:\n%s", cell, said)
		}
	}
	if strings.Contains(said, "check the cluster with nodectl cluster status") {
		t.Errorf("no way out of its own: %s", said)
	}
	switch {
	case remedy != nil:
		remedy(w)
	case !r[name].marked:
		t.Error("no remedy follows the advice of this row, and no comment in it names a test that does")
	}
}
