package soft

import (
	"errors"
	"io"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
)

// appendOnlyDisk has space for more records, but not for a second file.
type appendOnlyDisk struct{ memory }

func (*appendOnlyDisk) replace(func(io.Writer) error) error { return errDisk }

func TestFailedInitialiseRefundsSOPINTry(t *testing.T) {
	original := &testDisk{}
	onDisk(t, original)
	disk := &appendOnlyDisk{memory{data: original.image()}}
	d, err := open(Options{}, testBox, disk, true)
	ok(t, err)
	defer d.Close()
	if err := d.Initialise(t.Context(), hsm.InitOptions{PIN: pin(), SOPIN: soPIN(), Shares: 1}); !errors.Is(err, hsm.ErrStorage) {
		t.Fatalf("got %v, want ErrStorage", err)
	}
	reopened, err := load(disk.data)
	ok(t, err)
	defer reopened.Close()
	if tries, err := reopened.Tries(t.Context()); err != nil || tries.SO != soTriesLimit {
		t.Errorf("got %d SO-PIN tries, %v; want %d", tries.SO, err, soTriesLimit)
	}
}
