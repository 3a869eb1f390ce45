//go:build !linux

package main

func adviseHuge(addressRange, bool) {}

func collapseHuge(addressRange) {}
