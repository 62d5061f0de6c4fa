package wire

// PreviousMemberSuffix is appended to the member's name in an inherited device. New nodes often get the same names,
// and neither a person who wipes a device nor a command that takes a member's name must confuse the two.
// The suffix is stored in the replicated state and covered by a plan's digest, so it must never change.
const PreviousMemberSuffix = " (before the rebuild)"
