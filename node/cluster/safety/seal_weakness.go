package safety

// The beginnings of the weaknesses of a seal secret, as a member stores them in the replicated state. They are terse,
// because the commands that follow them must fit in the same short text. describe.Weakness spells them out.
const (
	SealInDataDirectory = "it lies in the data folder: one copy of that folder is " // followed by what it reveals
	SealOnDataDisk      = "it lies on the disk that holds the data: " + SealDiskReveals
	SealDiskReveals     = "one disk is "                         // followed by what it reveals
	SealUnreadable      = "how it is encrypted cannot be seen: " // followed by a command
	SealBoundToFirmware = "a firmware or dbx update locks it out"
	SealCopyUnverified  = "no copy of it was ever checked"
)
