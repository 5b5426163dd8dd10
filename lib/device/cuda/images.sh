#!/usr/bin/env bash
# Prints assembly that embeds the given fatbins and lists them in the array cuda_images.
set -eu
echo '.section .note.GNU-stack,"",%progbits'
echo '.section .rodata'
for ((i = 1; i <= $#; i++)); do
    printf '.balign 64\n.Limage%d:\n.incbin "%s"\n' "$i" "${!i}"
done
echo '.section .data.rel.ro,"aw"'
printf '.balign 8\n.globl cuda_images\n.hidden cuda_images\ncuda_images:\n'
for ((i = 1; i <= $#; i++)); do
    echo ".quad .Limage$i"
done
echo '.quad 0'
