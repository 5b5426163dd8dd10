/* Tells the keeper that the program looks into the folder, while names wait for their contents. */
#ifndef VIADUCT_PRELOAD_LOOKS_H
#define VIADUCT_PRELOAD_LOOKS_H

/* The first words of the node's board; viaduct/torchrun/folder/live/board.py has them all. */
enum board_word { HAS_DOUBTS, HOLDS_NAMES, BOARD_WORDS };
bool board_has(enum board_word index);

/* Returns the part of an absolute path that follows the folder, or NULL. A container may have
 * mounted the folder at a second path. */
const char *path_in_folder(char *path);

/* Waits until that name is as the last call between the sites has left it. It keeps errno. */
void before_look(int at, const char *path);

/* make_own takes each name for one in the working folder. This covers a descriptor of a folder. */
#define LOOK_AT(at, path) ((at) == AT_FDCWD ? (void)0 : before_look(at, path))

#endif
