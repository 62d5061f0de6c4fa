package enrol_test

import (
	"bytes"
	"context"
	"crypto"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/hsm/soft"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// ready gives a blank device a DKEK, logs in, and makes a key that probes must not touch.
func ready(t *testing.T, device hsm.Device) hsm.Device {
	t.Helper()
	t.Cleanup(func() { device.Close() })
	ctx, pin := t.Context(), hsm.NewSecret([]byte("271828"))
	must(t, device.Initialise(ctx, hsm.InitOptions{PIN: pin, SOPIN: hsm.NewSecret([]byte("0123456789abcdef")), Shares: 1}))
	must(t, device.Login(ctx, pin))
	_, err := device.ImportShare(ctx, hsm.NewSecret(make([]byte, hsm.ShareSize)))
	must(t, err)
	_, err = device.Generate(ctx, 1, hsm.ECDSAP256, hsm.Attributes{Label: "precious"})
	must(t, err)
	return device
}

func software(t *testing.T) hsm.Device { return ready(t, soft.NewMemory(soft.Options{Slots: 4})) }

type inHand struct{ *applet.Card }

func (h inHand) Transmit(_ context.Context, command []byte) ([]byte, error) {
	return h.Card.Transmit(command), nil
}

func card(t *testing.T, types []hsm.KeyType) hsm.Device {
	t.Helper()
	c, err := applet.New(applet.Options{})
	must(t, err)
	device, err := smartcard.Open(t.Context(), inHand{c}, smartcard.Options{Types: types})
	must(t, err)
	return ready(t, device)
}

// alone checks that the device has only the key of ready.
func alone(t *testing.T, device hsm.Device) {
	t.Helper()
	objects, err := device.List(t.Context())
	if err != nil || len(objects) != 1 || objects[0].Label != "precious" {
		t.Errorf("on the device are %v (%v)", objects, err)
	}
}

func small() []hsm.KeyType {
	return []hsm.KeyType{hsm.RSA1024, hsm.ECDSAP224, hsm.ECDSAP256, hsm.AES128}
}

func TestWhatComesBack(t *testing.T) {
	for name, device := range map[string]hsm.Device{"soft": software(t), "card": card(t, small())} {
		var steps []string
		results, err := enrol.Probe(t.Context(), device, small(), func(k hsm.KeyType, s enrol.Step) { steps = append(steps, string(k)+" "+string(s)) })
		must(t, err)
		if types := (enrol.Record{Results: results}).Types(); !slices.Equal(types, small()) {
			t.Errorf("%s: %+v", name, results)
		}
		if len(steps) != 9*len(small()) || steps[5] != "rsa-1024 unwrap" {
			t.Errorf("%s: steps %q", name, steps)
		}
		alone(t, device)
	}
}

// The emulated card lacks one type: that type does not come back, and the other does.
func TestWhatDoesNot(t *testing.T) {
	device := card(t, []hsm.KeyType{hsm.ECDSAP256})
	results, err := enrol.Probe(t.Context(), device, []hsm.KeyType{hsm.ECDSAP192, hsm.ECDSAP256}, nil)
	must(t, err)
	if len(results) != 2 || results[0].Back || results[0].Step != enrol.Generating || results[0].Why == "" || !results[1].Back {
		t.Errorf("%+v", results)
	}
	alone(t, device)
}

// wrongEnd is a device that signs the end of a long digest instead of its beginning.
type wrongEnd struct{ hsm.Device }

func (d wrongEnd) Sign(ctx context.Context, slot hsm.Slot, digest []byte, o hsm.SignOptions) ([]byte, error) {
	o.Hash = crypto.SHA256
	return d.Device.Sign(ctx, slot, digest[len(digest)-o.Hash.Size():], o)
}

func TestGenericCurvesSignALongDigest(t *testing.T) {
	types := []hsm.KeyType{hsm.ECDSAP192, hsm.ECDSASecp256k1}
	good := card(t, smartcard.AllTypes())
	for device, want := range map[hsm.Device][]hsm.KeyType{good: types, wrongEnd{good}: nil} {
		results, err := enrol.Probe(t.Context(), device, types, nil)
		must(t, err)
		if !slices.Equal((enrol.Record{Results: results}).Types(), want) {
			t.Errorf("%T: %+v", device, results)
		}
	}
}

// faulty is a device with one fault.
type faulty struct {
	hsm.Device
	unwrap func(hsm.Device, context.Context, hsm.Slot, hsm.Attributes) (hsm.Object, error)
	delete func(hsm.Slot) error
	wrap   func() ([]byte, error)
}

func (f faulty) Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, a hsm.Attributes) (hsm.Object, error) {
	if f.unwrap == nil {
		return f.Device.Unwrap(ctx, slot, blob, a)
	}
	return f.unwrap(f.Device, ctx, slot, a)
}

func (f faulty) Delete(ctx context.Context, slot hsm.Slot) error {
	if f.delete != nil {
		return f.delete(slot)
	}
	return f.Device.Delete(ctx, slot)
}

func (f faulty) Wrap(ctx context.Context, slot hsm.Slot, kind string) ([]byte, error) {
	if f.wrap != nil {
		return f.wrap()
	}
	return f.Device.Wrap(ctx, slot, kind)
}

// A device claims to have imported a key, but did not: using the key shows it.
func TestNotBelieved(t *testing.T) {
	for name, unwrap := range map[string]func(hsm.Device, context.Context, hsm.Slot, hsm.Attributes) (hsm.Object, error){
		"another key": func(d hsm.Device, ctx context.Context, slot hsm.Slot, a hsm.Attributes) (hsm.Object, error) {
			o, err := d.Generate(ctx, slot, hsm.ECDSAP256, a)
			o.Public = nil
			return o, err
		},
		"another key, and it shows": func(d hsm.Device, ctx context.Context, slot hsm.Slot, a hsm.Attributes) (hsm.Object, error) {
			return d.Generate(ctx, slot, hsm.ECDSAP256, a)
		},
		"nothing": func(hsm.Device, context.Context, hsm.Slot, hsm.Attributes) (hsm.Object, error) {
			return hsm.Object{}, nil
		},
	} {
		device := software(t)
		results, err := enrol.Probe(t.Context(), faulty{Device: device, unwrap: unwrap}, []hsm.KeyType{hsm.ECDSAP256}, nil)
		must(t, err)
		if len(results) != 1 || results[0].Back || results[0].Why == "" {
			t.Errorf("%s: %+v", name, results)
		}
		if name == "another key" && results[0].Step != enrol.Using {
			t.Errorf("%s was noticed before its use: %+v", name, results)
		}
		alone(t, device)
	}
	device := software(t)
	aes := func(d hsm.Device, ctx context.Context, slot hsm.Slot, a hsm.Attributes) (hsm.Object, error) {
		return d.Generate(ctx, slot, hsm.AES128, a)
	}
	results, err := enrol.Probe(t.Context(), faulty{Device: device, unwrap: aes}, []hsm.KeyType{hsm.AES128}, nil)
	must(t, err)
	if results[0].Back || results[0].Step != enrol.Using {
		t.Errorf("another AES key: %+v", results)
	}
}

// forgetful is a device that loses what its host stores with a key.
type forgetful struct {
	hsm.Device
	after hsm.Slot // only keys in higher slots
}

func (f forgetful) List(ctx context.Context) ([]hsm.Object, error) {
	objects, err := f.Device.List(ctx)
	for i := range objects {
		if objects[i].Slot > f.after {
			objects[i].Attributes = hsm.Attributes{Label: "of the device"}
		}
	}
	return objects, err
}

// A host knows its keys by their tag. A type whose keys lose it does not count, and the probe still
// deletes its own key, though it has lost its label too.
func TestTagIsLost(t *testing.T) {
	device := software(t)
	results, err := enrol.Probe(t.Context(), forgetful{device, 1}, []hsm.KeyType{hsm.ECDSAP256, hsm.AES128}, nil)
	must(t, err)
	for _, r := range results {
		if r.Back || r.Step != enrol.Listing || !strings.Contains(r.Why, "tag") {
			t.Errorf("%+v", r)
		}
	}
	if len(results) != 2 {
		t.Errorf("%d results", len(results))
	}
	alone(t, device)
}

// The next probe removes the key that a killed probe left, in any slot, and nothing else.
// If a device cannot be cleaned, the probe stops.
func TestKilledMidway(t *testing.T) {
	device := software(t)
	ctx, cancel := context.WithCancel(t.Context())
	_, err := enrol.Probe(ctx, device, small(), func(k hsm.KeyType, s enrol.Step) {
		if k == hsm.ECDSAP224 && s == enrol.Wrapping {
			cancel()
		}
	})
	if !errors.Is(err, context.Canceled) {
		t.Errorf("got %v", err)
	}
	alone(t, device)
	_, err = device.Generate(t.Context(), 3, hsm.ECDSAP256, hsm.Attributes{Label: enrol.Label})
	must(t, err)
	stuck := errors.New("stuck")
	if _, err := enrol.Probe(t.Context(), faulty{Device: device, delete: func(hsm.Slot) error { return stuck }}, small(), nil); !errors.Is(err, stuck) {
		t.Errorf("a device that deletes nothing: %v", err)
	}
	_, err = enrol.Probe(t.Context(), device, nil, nil)
	must(t, err)
	alone(t, device)
}

func TestFullDevice(t *testing.T) {
	device := software(t)
	for slot := hsm.Slot(2); slot <= 4; slot++ {
		_, err := device.Generate(t.Context(), slot, hsm.AES128, hsm.Attributes{Label: "other"})
		must(t, err)
	}
	if _, err := enrol.Probe(t.Context(), device, small(), nil); !errors.Is(err, hsm.ErrFull) {
		t.Errorf("got %v", err)
	}
	// A full memory, with slots left, does not count against a type either.
	device = software(t)
	full := func() ([]byte, error) { return nil, &hsm.Error{Op: "wrap", Err: hsm.ErrFull} }
	if results, err := enrol.Probe(t.Context(), faulty{Device: device, wrap: full}, small(), nil); !errors.Is(err, hsm.ErrFull) || len(results) != 0 {
		t.Errorf("%v, %v", results, err)
	}
	alone(t, device)
}

func TestRecord(t *testing.T) {
	path := filepath.Join(t.TempDir(), "enrolment.json")
	info := hsm.Info{Kind: "smartcard-hsm", Serial: "DENK0100000", Firmware: "3.5"}
	results := []enrol.Result{{Type: hsm.RSA2048, Back: true}, {Type: hsm.RSA4096, Step: enrol.Unwrapping, Why: "refused"}, {Type: hsm.AES256, Back: true}}
	record := enrol.NewRecord(info, time.Unix(1e9, 0), results)
	must(t, record.Write(path))
	got, err := enrol.Load(path)
	must(t, err)
	if !slices.Equal(got.Types(), []hsm.KeyType{hsm.RSA2048, hsm.AES256}) || !slices.Equal(got.Results, results) || !got.Date.Equal(time.Unix(1e9, 0)) {
		t.Errorf("%+v", got)
	}
	must(t, got.Check(info))
	for _, other := range []hsm.Info{
		{Kind: "smartcard-hsm", Serial: "DENK0100001", Firmware: "3.5"},
		{Kind: "smartcard-hsm", Serial: "DENK0100000", Firmware: "3.6"},
		{Kind: "soft", Serial: "DENK0100000", Firmware: "3.5"},
	} {
		if err := got.Check(other); !errors.Is(err, enrol.ErrOtherDevice) || !strings.Contains(err.Error(), "DENK0100000") {
			t.Errorf("%+v: %v", other, err)
		}
	}
	for _, firmware := range []string{"", "unknown"} { // a change of firmware would go unnoticed
		info.Firmware = firmware
		if err := enrol.NewRecord(info, time.Now(), results).Check(info); !errors.Is(err, enrol.ErrNoFirmware) {
			t.Errorf("firmware %q: %v", firmware, err)
		}
	}
	if entries, err := os.ReadDir(filepath.Dir(path)); err != nil || len(entries) != 1 {
		t.Errorf("%v, %v", entries, err)
	}
}

func TestBadRecords(t *testing.T) {
	for name, content := range map[string]string{
		"empty":         "",
		"another file":  `{"format": 2, "kind": "a", "serial": "b"}`,
		"no device":     `{"format": 1, "kind": "a"}`,
		"unknown type":  `{"format": 1, "kind": "a", "serial": "b", "results": [{"type": "rsa-99", "back": true}]}`,
		"a type twice":  `{"format": 1, "kind": "a", "serial": "b", "results": [{"type": "rsa-2048", "back": true}, {"type": "rsa-2048"}]}`,
		"far too long":  strings.Repeat(" ", 64<<10) + "{}",
		"not cut right": `{"format": 1`,
	} {
		if r, err := enrol.Parse([]byte(content)); err == nil || len(r.Types()) != 0 {
			t.Errorf("%s: %+v, %v", name, r, err)
		}
	}
	if _, err := enrol.Load(filepath.Join(t.TempDir(), "none")); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("got %v", err)
	}
}

func FuzzParse(f *testing.F) {
	f.Add([]byte(`{"format": 1, "kind": "a", "serial": "b", "results": [{"type": "rsa-2048", "back": true}]}`))
	f.Fuzz(func(t *testing.T, content []byte) {
		record, err := enrol.Parse(content)
		if err != nil {
			return
		}
		path := filepath.Join(t.TempDir(), "r")
		must(t, record.Write(path))
		written, err := os.ReadFile(path)
		must(t, err)
		again, err := enrol.Parse(written)
		if err != nil || !slices.Equal(again.Types(), record.Types()) || !bytes.Contains(written, []byte(`"format": 1`)) {
			t.Errorf("%+v, %v", again, err)
		}
	})
}

func TestProbeRewrap(t *testing.T) {
	for name, device := range map[string]hsm.Device{"soft": software(t), "card": card(t, small())} {
		for _, obeys := range []bool{true, false} {
			filled := false
			err := enrol.ProbeRewrap(t.Context(), device, small(), func(dkek *hsm.Secret) error {
				if filled && !obeys {
					return nil // it keeps the first DKEK
				}
				filled = true
				pin := hsm.NewSecret([]byte("271828"))
				must(t, device.Initialise(t.Context(), hsm.InitOptions{PIN: pin, SOPIN: hsm.NewSecret([]byte("0123456789abcdef")), Shares: 1}))
				must(t, device.Login(t.Context(), pin))
				_, err := device.ImportShare(t.Context(), dkek)
				return err
			})
			if (err == nil) != obeys {
				t.Errorf("%s, takes the second DKEK: %v: %v", name, obeys, err)
			}
		}
	}
}
