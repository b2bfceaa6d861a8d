"""An assertion on the obstacles that the swap check reports."""


def assert_obstacles(obstacles, *texts):
    assert [[text for text in texts if text in line] for line in obstacles] == [[text] for text in texts], obstacles
