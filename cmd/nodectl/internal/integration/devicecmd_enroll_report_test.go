package integration_test

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
)

// checkReport checks that the report in a folder matches the patterns, and has none of the private words.
func checkReport(t *testing.T, dir string, patterns []string, private ...string) {
	t.Helper()
	report, err := os.ReadFile(filepath.Join(dir, "report.md"))
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("%s", report)
	for _, pattern := range patterns {
		if !regexp.MustCompile(pattern).Match(report) {
			t.Errorf("the report lacks %s", pattern)
		}
	}
	for i, word := range append(private, dir) {
		if bytes.Contains(report, []byte(word)) {
			t.Errorf("the report has private word %d", i)
		}
	}
}

func reportFlags(dir, types string) []string {
	return []string{"--scratch", "--out", dir + "/record", "--report", dir + "/report.md", "--types", types}
}

func (w *ward) enrolWithReport(uri, types string, more ...string) (code int, said string) {
	args := []string{"device", "enroll", "--device", uri, "--pin-source", w.source("pin"), "--so-pin-source", w.source("so")}
	return w.run(append(append(args, reportFlags(w.dir, types)...), more...)...)
}

// alteredCard passes every answer through alter, and stays open.
type alteredCard struct {
	card  *applet.Card
	alter func(command, answer []byte) ([]byte, error)
}

func (c alteredCard) Transmit(_ context.Context, command []byte) ([]byte, error) {
	answer := c.card.Transmit(bytes.Clone(command))
	if c.alter == nil {
		return answer, nil
	}
	return c.alter(command, answer)
}

func (alteredCard) Close() error { return nil }

func TestReportsOfCardsDiffer(t *testing.T) {
	for name, c := range map[string]struct {
		quirks applet.Quirks
		reader smartcard.Options
		alter  func(command, answer []byte) ([]byte, error)
		code   int
		want   []string
	}{
		"plain": {want: []string{`Enrolment: finished`, `certificate\? \| yes for ecdsa-p256`, `short ones\? \| yes`,
			`allows\? \| yes for aes-128`, `again\? \| yes for ecdsa-p256, aes-128`, `damaged\? \| yes`, `a key\? \| yes`,
			`in the device\? \| yes`, `out\? \| not by clearing`, `its PIN\? \| 6A88`, `\(6A84\)\? \| no`,
			`its SO-PIN\? \| 6A88, 63CF`,
			`blocked PIN.* not tried: it costs tries`, `\| 00 20 81 \| 9000 \| 0 \|`, `\| 80 50 \| 9000 \| 0 \|`}},
		"all quirks": {quirks: applet.AllQuirks(), want: []string{`firmware 4.0`, `short ones\? \| \*\*no.*status 6884`,
			`out\? \| \*\*yes`, `allows\? \| \*\*no`, `certificate\? \| yes`}},
		"old":         {quirks: applet.Quirks{Firmware: "1.2"}, want: []string{`its PIN\? \| 6984`}},
		"cut answers": {quirks: applet.Quirks{MaxAnswer: 400}, want: []string{`certificate\? \| yes`}},
		"cut answers, and another file": {quirks: applet.Quirks{MaxAnswer: 400},
			alter: func(command, answer []byte) ([]byte, error) {
				if command[1] == 0x46 {
					answer[100] ^= 1 // so the key's file does not complete the answer
				}
				return answer, nil
			}, want: []string{`certificate\? \| \*\*no`}},
		"short reader": {quirks: applet.Quirks{NoChains: true}, reader: smartcard.Options{Answer: smartcard.ShortAnswer},
			want: []string{`2F10\? \| 9000`, `short ones\? \| \*\*no`}},
		"no type": {quirks: applet.Quirks{Firmware: "3.1"}, code: 1,
			want: []string{`failed while testing the types of key: no key can be restored`, `no\*\* for aes-128 \(generate`}},
		"false statement and memory": {alter: func(command, answer []byte) ([]byte, error) {
			if command[1] == 0x46 {
				answer[len(answer)-3] ^= 1
			} else if command[1] == 0x50 && len(answer) > 2 {
				clear(answer[:4])
			}
			return answer, nil
		}, want: []string{`certificate\? \| \*\*no`, `a key\? \| \*\*no`}},
		"pulled": {alter: func(command, answer []byte) ([]byte, error) {
			if command[1] == 0x52 {
				return nil, errors.New("pcsc: transmit Reader of Alice: the card was pulled (80100069)")
			}
			return answer, nil
		}, code: 1, want: []string{`failed while logging in.*80100069`, `certificate\? \| not tried: the enrolment failed`}},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWard(t)
			card, err := applet.New(applet.Options{Quirks: c.quirks})
			if err != nil {
				t.Fatal(err)
			}
			defer card.Close()
			w.opener = func(ctx context.Context, _ string, _ *hsm.Secret, _ bool) (hsm.Token, error) {
				device, err := smartcard.Open(ctx, alteredCard{card, c.alter}, c.reader)
				return hsm.Token{Device: hsm.RefuseDefaultPINs(device)}, err
			}
			if code, said := w.enrolWithReport("card:", "ecdsa-p256,aes-128"); code != c.code {
				t.Errorf("exit code %d:\n%s", code, said)
			}
			checkReport(t, w.dir, c.want, "UTEMU", "Alice", "271828", "0123456789abcdef")
			c.alter = nil
			_, said := w.run("device", "info", "--device", "card:", "-o", "json")
			for _, want := range []string{`"so_tries": 15`, `"user_tries": 3`, `"objects": []`} {
				if !strings.Contains(said, want) {
					t.Errorf("%s is not in %s", want, said)
				}
			}
		})
	}
}

func TestReportIsRefused(t *testing.T) {
	w := newWard(t)
	card := "card:" + t.TempDir()
	for _, step := range []struct {
		uri, flag    string
		code         int
		says, report string
	}{
		{"gone:", "--scratch", 1, "the report is in", "opening the device: device is gone"},
		{card, "--scratch=false", 2, "--report requires", "device is gone"},
		{card, "--out=" + w.dir + "/./report.md", 2, "must be different files", "device is gone"},
		{card, "--report=" + w.dir, 1, "is a directory", "device is gone"},
		{card, "--scratch", 0, "the report is in", "finished"},
		{card, "--scratch", 1, "has a DKEK: a report requires a device", "finished"}, // it could be a member's
	} {
		if code, said := w.enrolWithReport(step.uri, "aes-128", step.flag); code != step.code || !strings.Contains(said, step.says) {
			t.Errorf("%s: exit code %d:\n%s", step.flag, code, said)
		}
		checkReport(t, w.dir, []string{step.report})
	}
}

// The host knows the DKEK of a card that device init has left for several shares.
func TestReportAfterInit(t *testing.T) {
	w := newWard(t)
	card := "card:" + t.TempDir()
	w.run("device", "init", "--device", card, "--pin-source", w.source("pin"), "--so-pin-source", w.source("so"),
		"--shares", "2", "--label", "Alice")
	w.enrolWithReport(card, "ecdsa-p521")
	checkReport(t, w.dir, []string{"shares missing", `again\? \| yes for ecdsa-p521`}, "Alice")
}
