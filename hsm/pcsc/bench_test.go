//go:build pkcs11 && linux

package pcsc_test

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/hsm/applet"
	"github.com/keycustodian/keycustodian/hsm/pcsc"
	"github.com/keycustodian/keycustodian/hsm/pcsc/pcsctest"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
)

// rigProcess is the variable that makes this process a PC/SC service with benchCards cards, so
// that it shares no threads with the code that is measured.
const (
	rigProcess = "KEYCUSTODIAN_TEST_RIG"
	benchCards = 3
)

// beRig prints the socket of its pcscd and the serials of its cards, and ends when its input
// does.
func beRig() error {
	rig, err := pcsctest.Start(benchCards)
	if err != nil {
		return err
	}
	defer rig.Close()
	fmt.Println(rig.Socket())
	for n := range benchCards {
		card, err := applet.New(applet.Options{})
		if err != nil {
			return err
		}
		if _, err := rig.Plug(context.Background(), n, &chip{Card: card, before: instantly()}); err != nil {
			return err
		}
		fmt.Println(card.Serial())
	}
	_, err = io.Copy(io.Discard, os.Stdin)
	return err
}

// digest is the digest that sign signs.
var digest = make([]byte, 32)

// instantly answers the signature command for digest without computing a signature.
func instantly() func(command []byte) []byte {
	answer := append([]byte("\x30\x44\x02\x20\x3f"+strings.Repeat("r", 31)+"\x02\x20\x3f"+strings.Repeat("s", 31)), 0x90, 0)
	return func(command []byte) []byte {
		if command[1] == insSign && bytes.Contains(command, digest) {
			return answer
		}
		return nil
	}
}

// startRig starts the rig process, and returns the serials of its cards.
func startRig(b *testing.B) (serials []string) {
	b.Helper()
	self, err := os.Executable()
	must(b, err)
	process := exec.Command(self)
	process.Env = append(os.Environ(), rigProcess+"=1")
	process.Stderr = os.Stderr
	in, err := process.StdinPipe()
	must(b, err)
	out, err := process.StdoutPipe()
	must(b, err)
	must(b, process.Start())
	b.Cleanup(func() {
		in.Close()
		_ = process.Wait()
	})
	lines := bufio.NewScanner(out)
	for len(serials) <= benchCards && lines.Scan() {
		serials = append(serials, lines.Text())
	}
	if len(serials) <= benchCards {
		b.Fatalf("the rig said %q", serials)
	}
	b.Setenv("PCSCLITE_CSOCK_NAME", serials[0])
	return serials[1:]
}

// BenchmarkSign measures one exchange with a card that takes no time, through pcscd: a bare
// call of PC/SC, a signature by the driver in this process, and a signature through a helper.
// It alternates between them after twenty each, since a machine's speed varies. The figures are
// medians in microseconds.
func BenchmarkSign(b *testing.B) {
	serials := startRig(b)
	readers, err := pcsc.List(b.Context())
	must(b, err)
	bare, err := pcsc.Bare(readers[slices.IndexFunc(readers, func(r pcsc.Reader) bool { return r.Serial == serials[0] })].Name)
	must(b, err)
	here, err := pcsc.OpenHere(b.Context(), pcsc.Options{Serial: serials[1]})
	must(b, err)
	devices := []*smartcard.Device{nil, drive(b, here), open(b, serials[2], 0)}
	for _, device := range devices[1:] {
		prepare(b, device, 1)
	}
	// The command that the driver sends.
	command := append(append([]byte{0x80, insSign, 1, 0x70, 0, 0, 32}, digest...), 0, 0)
	once := func(which int) error {
		if which == 0 {
			_, err := bare(command)
			return err
		}
		return sign(b.Context(), devices[which])
	}
	var took [3][]float64
	for b.Loop() {
		for which := range took {
			for range 20 {
				began := time.Now()
				must(b, once(which))
				took[which] = append(took[which], float64(time.Since(began).Nanoseconds())/1e3)
			}
		}
	}
	var median [3]float64
	for which, all := range took {
		slices.Sort(all)
		median[which] = all[len(all)/2]
	}
	b.ReportMetric(0, "ns/op")
	b.ReportMetric(median[0], "bare-µs")
	b.ReportMetric(median[1], "driver-µs")
	b.ReportMetric(median[2], "helper-µs")
}
