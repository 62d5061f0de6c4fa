package enrol

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

const (
	recordFormat = 1
	// maxRecordSize is the maximum size of a record file in bytes.
	maxRecordSize = 64 << 10
)

var (
	// ErrOtherDevice means that a record belongs to another device, or to another firmware version.
	ErrOtherDevice = errors.New("the enrolment file does not match this device")
	// ErrNoFirmware means that a device does not report its firmware version, so an update would go unnoticed.
	ErrNoFirmware = errors.New("the device does not report its firmware version")
)

// unknownFirmware is the version that a driver returns if the device does not report one.
const unknownFirmware = "unknown"

// KnowsFirmware checks that a device reports its firmware version. Otherwise the device cannot be enrolled, and the
// error wraps [ErrNoFirmware].
func KnowsFirmware(info hsm.Info) error {
	if info.Firmware == "" || info.Firmware == unknownFirmware {
		return fmt.Errorf(
			"enrol: %s %s: %w: an enrolment is valid for only one firmware version, so this device cannot be enrolled",
			info.Kind, info.Serial, ErrNoFirmware)
	}
	return nil
}

// Record is the result of an enrolment: a test of which key types a device can restore from a backup. It is the
// content of the file that a device's URI specifies with enrolment=FILE. It contains no secret.
type Record struct {
	Format   int       `json:"format"` // the version of the file format, which is 1
	Kind     string    `json:"kind"`
	Serial   string    `json:"serial"`
	Firmware string    `json:"firmware"`
	Date     time.Time `json:"date"`
	Results  []Result  `json:"results"`
	// PINExport records whether the PIN suffices to extract keys from the device, as tested by [TryExport]. It is
	// [ExportNotTried] if the file omits the field.
	PINExport Export `json:"pin_export"`
}

// NewRecord returns the record of a device that was probed at date.
func NewRecord(info hsm.Info, date time.Time, results []Result) Record {
	return Record{
		Format: recordFormat, Kind: info.Kind, Serial: info.Serial, Firmware: info.Firmware,
		Date: date.UTC().Truncate(time.Second), Results: results, PINExport: ExportNotTried,
	}
}

// Types returns the key types that were restored, in the order in which they were tested. The result is never nil.
func (r Record) Types() []hsm.KeyType {
	types := []hsm.KeyType{}
	for _, result := range r.Results {
		if result.Back { // the test key was restored from its backup
			types = append(types, result.Type)
		}
	}
	return types
}

// Check returns [ErrOtherDevice] unless the record matches the device and firmware version in info, since another
// version may behave differently. If they match but the version is unknown, Check returns [ErrNoFirmware].
func (r Record) Check(info hsm.Info) error {
	switch {
	case r.Kind != info.Kind || r.Serial != info.Serial:
		return fmt.Errorf("enrol: %w: the file is for %s %s, but the device is %s %s",
			ErrOtherDevice, r.Kind, r.Serial, info.Kind, info.Serial)
	case r.Firmware != info.Firmware:
		return fmt.Errorf("enrol: %w: %s %s had firmware %s when it was enrolled, but now has %s: enrol it again",
			ErrOtherDevice, r.Kind, r.Serial, r.Firmware, info.Firmware)
	}
	return KnowsFirmware(info)
}

// Write atomically writes the record to path, with mode 0644.
func (r Record) Write(path string) error {
	content, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return fmt.Errorf("enrol: %w", err)
	}
	if err := atomicfile.WriteOutput(path, append(content, '\n'), 0o644); err != nil {
		return fmt.Errorf("enrol: %w", err)
	}
	return nil
}

// Load reads and parses the record file at path.
func Load(path string) (Record, error) {
	file, err := os.Open(path)
	if err != nil {
		return Record{}, fmt.Errorf("enrol: %w", err)
	}
	defer file.Close()
	content, err := io.ReadAll(io.LimitReader(file, maxRecordSize+1))
	if err != nil {
		return Record{}, fmt.Errorf("enrol: %s: %w", path, err)
	}
	record, err := Parse(content)
	if err != nil {
		return Record{}, fmt.Errorf("enrol: %s: %w", path, err)
	}
	return record, nil
}

// Parse decodes and validates the content of a record file. It ignores unknown fields.
func Parse(content []byte) (Record, error) {
	var r Record
	if len(content) > maxRecordSize {
		return r, cause.EnrolmentInvalid.New("invalid enrolment file: longer than %d bytes", maxRecordSize)
	}
	if err := textfile.JSON(content, &r, false /* strict */); err != nil {
		return Record{}, fmt.Errorf("invalid enrolment file: %w", err)
	}
	if r.Format != recordFormat || r.Kind == "" || r.Serial == "" {
		return Record{}, cause.EnrolmentInvalid.New(
			"invalid enrolment file: format 1, a device kind and a serial are required")
	}
	switch r.PINExport {
	case "":
		r.PINExport = ExportNotTried
	case ExportNotTried, ExportRefused, ExportPossible:
	default:
		return Record{}, fmt.Errorf(
			"invalid enrolment file: unknown pin_export value %.40q; "+
				"restore the file from a copy, or enrol the device again", r.PINExport)
	}
	seen := map[hsm.KeyType]bool{}
	for _, result := range r.Results {
		if _, err := hsm.ParseKeyType(string(result.Type)); err != nil {
			return Record{}, err
		}
		if seen[result.Type] {
			return Record{}, fmt.Errorf(
				"invalid enrolment file: key type %s is listed twice; "+
					"restore the file from a copy, or enrol the device again", result.Type)
		}
		seen[result.Type] = true
	}
	return r, nil
}
