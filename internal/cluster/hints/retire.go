package hints

// Unlisted is how nodectl device retire names the former devices that are only counted.
const Unlisted = "unlisted"

// Retire says what to do about a device that left with the DKEK. device is its serial, or its node's name.
func Retire(device string) string {
	return "wipe or destroy it, then run nodectl device retire " + device + " --wiped --reason TEXT; if somebody else may have it, use --lost"
}
