//go:build !linux

package storefs

func setDirect(uintptr, bool) bool { return false }
