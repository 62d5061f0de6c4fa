package drivers

import "fmt"

// Check returns an error if a URI is malformed or requires a driver that is not built into this
// binary. It does not open the device or read any file.
func Check(uri string) error {
	var values map[string]string
	d, rest, err := lookupDriver(uri)
	if err == nil {
		values, err = d.check(rest)
	}
	for _, name := range sourceParameters {
		if err == nil {
			_, err = optionalSource(values[name], name)
		}
	}
	if err != nil {
		return fmt.Errorf("drivers: %w", err)
	}
	return nil
}
