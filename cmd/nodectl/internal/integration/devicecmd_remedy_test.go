package integration_test

import (
	"encoding/json"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
)

// does runs a command that must succeed, and returns its output.
func (w *ward) does(args ...string) string {
	w.Helper()
	code, said := w.run(args...)
	if code != 0 {
		w.Fatalf("%s: exit code %d:\n%s", args, code, said)
	}
	return said
}

func (w *ward) must(err error) {
	w.Helper()
	if err != nil {
		w.Fatal(err)
	}
}

func (w *ward) shows(said, pattern string) {
	w.Helper()
	if !regexp.MustCompile(pattern).MatchString(said) {
		w.Errorf("no %q in\n%s", pattern, said)
	}
}

// uri returns the device of the command that failed.
func (w *ward) uri() string { return w.failed[slices.Index(w.failed, "--device")+1] }

// on runs a subcommand of device with that device. It must succeed.
func (w *ward) on(command string, more ...string) string {
	w.Helper()
	return w.does(slices.Concat([]string{"device"}, strings.Fields(command), []string{"--device", w.uri()}, more)...)
}

func (w *ward) logsIn(pin string, more ...string) {
	w.Helper()
	w.on("objects", append(more, "--pin-source", w.source(pin))...)
}

// initialise runs device init, and confirms it with the device's serial.
func (w *ward) initialise() {
	w.Helper()
	var info struct{ Serial string }
	w.must(json.Unmarshal([]byte(w.on("info", "-o", "json")), &info))
	w.on("init", "--pin-source", w.source("pin"), "--so-pin-source", w.source("so"), "--yes", info.Serial)
}

// enrols lets the device make, wrap and restore a key under a temporary DKEK.
func (w *ward) enrols(more ...string) {
	w.Helper()
	said := w.on("enroll", append(more, "--scratch", "--types", "aes-128", "--out", filepath.Join(w.TempDir(), "e"))...)
	w.shows(said, "1 of 1 key types can be restored")
}

func (w *ward) enrolsCard() {
	w.Helper()
	w.enrols("--pin-source", w.source("pin"), "--so-pin-source", w.source("so"))
}

func (w *ward) unblock(pin string) {
	w.Helper()
	w.on("pin unblock", "--source", w.source("so"), "--new-source", w.source(pin))
	w.logsIn(pin)
}

func (w *ward) reconstructs() {
	shares, err := dkek.SplitPlain(share(7), 3, 2)
	w.must(err)
	whole, err := dkek.ReconstructPlain(shares[1:])
	if w.must(err); dkek.KCVOf(whole) != dkek.KCVOf(share(7)) {
		w.Error("two shares of one sharing give another DKEK")
	}
}

func (w *ward) unwraps() {
	_, err := w.shared(1).Unwrap(w.Context(), 1, w.wrapped(1), hsm.Attributes{})
	w.must(err)
}

// remedies follows the advice of a row after troubles has provoked its error, and checks that it helps. What can
// happen to one device again is provoked and repaired a second time.
func remedies() map[string]func(w *ward) {
	return map[string]func(w *ward){
		"A node or another program is using the device": func(w *ward) { w.logsIn("pin") }, // the program has ended
		"The software device does not exist":            func(w *ward) { w.on("init"); w.does(w.failed...) },
		"The device is blank":                           func(w *ward) { w.initialise(); w.does(w.failed...) },
		"The PIN is wrong": func(w *ward) {
			for range 2 {
				w.shows(w.on("info"), "PIN 2, ")
				w.logsIn("pin")
				w.shows(w.on("info"), "PIN 3, ")
				w.objects(w.uri(), "wrong", "--again")
			}
		},
		"The PIN was rejected before": func(w *ward) {
			w.logsIn("pin")
			other := newWard(w.T) // another program, which does not know what this one has sent
			other.does("device", "pin", "change", "--device", w.uri(), "--source", w.source("pin"), "--new-source", w.source("wrong"))
			w.objects(w.uri(), "wrong")
			w.logsIn("wrong", "--again")
			w.logsIn("wrong")
		},
		"One try is left": func(w *ward) {
			for _, remedy := range []func(){func() { w.logsIn("pin", "--last-try") }, func() { w.unblock("pin") }, func() { w.logsIn("pin", "--last-try") }} {
				remedy()
				w.logsIn("pin")
				w.objects(w.uri(), "wrong", "--again")
				w.objects(w.uri(), "wrong", "--again")
				w.shows(w.objects(w.uri(), "pin"), "the PIN was not sent, because only one try is left")
			}
		},
		"The PIN is blocked": func(w *ward) {
			w.unblock("other")
			for range 3 {
				w.objects(w.uri(), "wrong", "--again", "--last-try")
			}
			w.shows(w.objects(w.uri(), "other"), "PIN is blocked")
			w.unblock("other")
		},
		"The device has the default PIN": func(w *ward) {
			w.on("pin change", "--source", w.source("default"), "--new-source", w.source("pin"))
			w.logsIn("pin")
		},
		"The PIN is too short": func(w *ward) { w.shows(w.on("info"), "PIN 3, "); w.logsIn("pin") },
		"The DKEK is missing":  func(w *ward) { w.does(append(w.failed, "--scratch", "--types", "aes-128")...) },
		"The DKEK is incomplete": func(w *ward) {
			w.failed = []string{"--device", "card:" + w.TempDir()}
			w.on("init", "--pin-source", w.source("pin"), "--so-pin-source", w.source("so"), "--shares", "2")
			w.enrolsCard()
		},
		"Too many shares were entered": func(w *ward) {
			device, pin := w.shared(1), hsm.NewSecret([]byte("271828"))
			w.must(device.Initialise(w.Context(), hsm.InitOptions{PIN: pin, SOPIN: hsm.NewSecret([]byte("0123456789abcdef")), Shares: 1}))
			w.must(device.Login(w.Context(), pin))
			_, err := device.ImportShare(w.Context(), share(2))
			w.must(err)
			_, err = device.Unwrap(w.Context(), 1, w.wrapped(2), hsm.Attributes{})
			w.must(err)
		},
		"The device was initialised without shares": func(w *ward) { w.initialise(); w.enrolsCard() },
		"The device has a different DKEK": func(w *ward) {
			uri, change := initialisedCard(w.T, "271828")
			change(func(d hsm.Device) {
				w.must(d.Login(w.Context(), hsm.NewSecret([]byte("271828"))))
				_, err := d.ImportShare(w.Context(), share(2))
				w.must(err)
			})
			w.shows(w.does("device", "info", "--device", uri, "--pin-source", w.source("pin")), "KCV +"+dkek.KCVOf(share(2)).String())
		},
		"The wrapped key is damaged": (*ward).unwraps,
		"The operation is not supported": func(w *ward) {
			uri, _ := initialisedCard(w.T, "271828")
			if said := w.does("device", "mechanisms", "--device", uri); strings.Contains(said, "ed25519") || !strings.Contains(said, "ecdsa-p256") {
				w.Errorf("what the card can do:\n%s", said)
			}
		},
		"The device is full": func(w *ward) {
			w.failed = []string{"--device", "soft:" + filepath.Join(w.TempDir(), "device") + "?slots=1"}
			w.on("init")
			w.enrols()
			useSlot := func(do func(hsm.Device) error) {
				token, err := proctest.OpenDevice(w.Context(), w.uri(), nil, false)
				w.must(err)
				defer token.Close()
				pin, err := token.PIN(w.Context())
				w.must(err)
				w.must(token.Login(w.Context(), pin))
				w.must(do(token.Device))
			}
			useSlot(func(d hsm.Device) error {
				_, err := d.Generate(w.Context(), 1, hsm.AES128, hsm.Attributes{Label: "theirs"})
				return err
			})
			w.says("device", "enroll", "--device", w.uri(), "--types", "aes-128", "--out", filepath.Join(w.dir, "e"))
			w.shows(w.on("objects"), "theirs")
			useSlot(func(d hsm.Device) error { return d.Delete(w.Context(), 1) })
			os.Remove(filepath.Join(w.dir, "e"))
			w.does(w.failed...)
		},
		"DKEK reconstruction failed: insufficient shares":      (*ward).reconstructs,
		"DKEK reconstruction failed: shares of different sets": (*ward).reconstructs,
		"DKEK reconstruction failed: the same share twice":     (*ward).reconstructs,
	}
}
